// Formats numbers and untrusted strings for display.

/** Characters that are invisible, reorder the text around them or look like a plain space. */
const INVISIBLE = /(?![ \t])[\p{Cc}\p{Cf}\p{Z}]/gu;

export const formatNumber = number => number?.toLocaleString('en') ?? '';
export const formatCount = (count, noun) =>
  `${formatNumber(count)} ${noun}${count === 1 ? '' : 's'}`;

export function formatBytes(bytes) {
  if (typeof bytes !== 'number') return '';
  let unit = 0;
  for (; bytes >= 1024 && unit < 4; unit++) bytes /= 1024;
  return `${bytes.toFixed(unit && bytes < 100 ? 1 : 0)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][unit]}`;
}

export function formatDuration(ms) {
  if (ms < 1000) return `${ms} ms`;
  if (ms < 120_000) return `${Math.round(ms / 1000)} s`;
  if (ms < 7_200_000) return `${Math.round(ms / 60_000)} min`;
  if (ms < 172_800_000) return `${Math.round(ms / 3_600_000)} h`;
  return `${formatNumber(Math.round(ms / 86_400_000))} d`;
}

/** Formats RFC 3339 or Unix milliseconds in UTC, like the logs. Any other value gives ''. */
export const formatTime = time =>
  new Date(time).toJSON()?.replace('T', ' ').replace(/\..*/, ' UTC') ?? '';

/** Formats the time since `time`, by the browser's clock. Rounding up would promise lost history. */
export function formatAge(time) {
  const seconds = Math.max(0, Math.floor((Date.now() - Date.parse(time)) / 1000));
  const [minutes, hours, days] = [60, 3600, 86_400].map(unit => Math.floor(seconds / unit));
  if (days > 1) return `${formatNumber(days)} d`;
  return hours > 1 ? `${hours} h` : minutes > 1 ? `${minutes} min` : `${seconds} s`;
}

export function quoteForShell(text) {
  if (/^[\w./-]+$/.test(text)) return text;
  // A page shows no control character, and a terminal obeys one that is pasted.
  const control = /[\p{Cc}\u202a-\u202e\u2066-\u2069]/gu;
  if (!text.match(control)) return `'${text.replaceAll("'", "'\\''")}'`;
  const toOctal = byte => `\\${byte.toString(8).padStart(3, '0')}`;
  const encode = character => Array.from(new TextEncoder().encode(character), toOctal).join('');
  return `$'${text.replace(/['\\]/g, '\\$&').replace(control, encode)}'`;
}

/** Returns a command with one quoted operand. One that looks like an option comes last, after `--`. */
export function formatCommand(command, operand, ...flags) {
  const word = quoteForShell(operand);
  return (operand.startsWith('-') ? [command, ...flags, '--', word] : [command, word, ...flags]).join(' ');
}

/** Describes when a listed key expires. */
export function formatExpiry(item) {
  if (item.session) return `with session ${item.session}`;
  return item.expires_in_ms === null ? 'never' : `in ${formatDuration(item.expires_in_ms)}`;
}

export const escapeInvisible = text =>
  text.replace(INVISIBLE, character =>
    character === '\r' ? '\\r' : `\\u{${character.codePointAt(0).toString(16)}}`,
  );

/** Returns a key or name as it is, or quoted and escaped if it could be mistaken for another. */
export function formatName(name) {
  const isPlain = escapeInvisible(name) === name && !/^[ "]| $|\t/.test(name);
  if (isPlain && name.isWellFormed()) return name;
  // Control characters and the bytes that `names.js` escapes are shown as `\xff`.
  const shorten = (escape, byte) => (byte ? `\\x${byte}` : escape);
  return escapeInvisible(JSON.stringify(name).replace(/\\(?:u(?:00|dc)(..)|.)/g, shorten));
}

/** Replaces line breaks with symbols, because an input or a prompt would remove them. */
export const toSingleLine = name =>
  name.toWellFormed().replaceAll('\n', '␊').replaceAll('\r', '␍');

/** Restores the line breaks in `text`, an edit of `toSingleLine(name)`, up to its first change. */
export function fromSingleLine(text, name) {
  const shown = toSingleLine(name);
  let same = 0;
  while (same < text.length && text[same] === shown[same]) same++;
  return name.slice(0, same) + text.slice(same);
}

export const formatContentType = type => (type ? formatName(type) : 'none');
