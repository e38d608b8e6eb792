// Represents every key as a string, including the keys that are not UTF-8.
//
// From a key's first invalid byte on, each byte above 0x7f becomes a lone surrogate, as in Python's
// `surrogateescape`. A name is therefore well-formed if and only if its key is UTF-8.

const ESCAPE_BASE = 0xdc00;
/** With the `u` flag, this does not match half of a surrogate pair. */
const ESCAPE = /([\udc80-\udcff])/u;

export const decodeBase64 = base64 => Uint8Array.from(atob(base64), byte => byte.charCodeAt(0));

/** Returns the bytes of a name, as one character each. */
export function toByteString(name) {
  const encode = text => [...new TextEncoder().encode(text)];
  const bytes = name
    .split(ESCAPE)
    .flatMap((part, i) => (i % 2 ? part.charCodeAt(0) - ESCAPE_BASE : encode(part)));
  return String.fromCharCode(...bytes);
}

export const toBase64 = name => btoa(toByteString(name));

/** Returns the name of a key that is given as `text`, or as `base64` if it is not UTF-8. */
export function toName(text, base64) {
  if (!base64) return text;
  const bytes = atob(base64);
  let [name, offset] = ['', 0];
  const lossy = new TextDecoder('utf-8', { ignoreBOM: true }).decode(decodeBase64(base64));
  for (const character of lossy) {
    const encoded = toByteString(character);
    if (!bytes.startsWith(encoded, offset)) break;
    name += character;
    offset += encoded.length;
  }
  const escape = byte => String.fromCharCode(ESCAPE_BASE + byte.charCodeAt(0));
  return name + bytes.slice(offset).replace(/[\x80-\xff]/g, escape);
}

/** Returns the part of a name before its first invalid byte. */
export const textPrefix = name => name.split(ESCAPE, 1)[0];

/** Returns the link parameter `field` for a name, or `field_base64` if it is not UTF-8. */
export const nameParameter = (field, name) =>
  !name || name.isWellFormed() ? { [field]: name } : { [`${field}_base64`]: toBase64(name) };

/** The inverse of `nameParameter`. Returns null if the link has no such name, or a broken one. */
export function parseName(parameters, field) {
  const base64 = parameters.get(`${field}_base64`) ?? '';
  const isValid = /^[A-Za-z\d+/]+={0,2}$/.test(base64) && base64.length % 4 === 0;
  return toName(parameters.get(field), isValid && base64);
}
