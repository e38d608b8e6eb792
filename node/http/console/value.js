// Converts between a value's bytes and the text in the editor, without changing unedited bytes.

import { isAddressable } from './api.js';
import { button, el, row, span, update } from './dom.js';
import { formatBytes, formatCount, formatNumber } from './format.js';

const VALUE_BYTES_MAX = 1.5 * 1024 * 1024;
const HEX_BYTES_MAX = 64 * 1024;
/** Indentation grows with the square of the nesting depth. */
const FORMATTED_LENGTH_MAX = 8 * 1024 * 1024;
/** A string, an empty container, punctuation, or a number or literal. */
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[[{]\s*[\]}]|[[\]{},:]|[^\s[\]{},:]+/g;
const BYTE_ORDER_MARK = '\ufeff';
const narrowWindow = matchMedia('(max-width: 36rem)');

export const equalBytes = (a, b) => a.length === b.length && a.every((byte, i) => byte === b[i]);

/** Returns the bytes as a string, or null if they are not UTF-8 or contain a NUL. */
export function decodeText(bytes) {
  if (bytes.includes(0)) return null;
  try {
    return new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return null;
  }
}

/** Returns why the bytes are not JSON, or null if they are. */
export function findJsonError(bytes) {
  const text = decodeText(bytes);
  if (text === null) return 'the value is binary';
  try {
    JSON.parse(text.replace(/^\ufeff/, ''));
    return null;
  } catch (error) {
    return error.message;
  }
}

/**
 * Returns a JSON object or array with indentation, or null for any other value. Only whitespace
 * changes: parsing would round large numbers, drop duplicate keys and reorder numeric keys.
 */
function formatJson(bytes) {
  const text = decodeText(bytes) ?? '';
  if (!/^\s*[[{]/.test(text) || findJsonError(bytes)) return null;
  let [output, depth] = ['', 0];
  const newline = () => `\n${'  '.repeat(depth)}`;
  for (const [token] of text.matchAll(JSON_TOKEN)) {
    if (token === '{' || token === '[') depth++;
    if (token === '}' || token === ']') {
      depth--;
      output += newline();
    }
    output += /^[[{]/.test(token) ? token.replace(/\s/g, '') : token;
    if (token === ':') output += ' ';
    if (token === '{' || token === '[' || token === ',') output += newline();
    if (output.length > FORMATTED_LENGTH_MAX) return null;
  }
  return text.endsWith('\n') ? `${output}\n` : output;
}

/** Returns lines of an offset, bytes in hexadecimal, and the same bytes as ASCII. */
function hexDump(bytes) {
  const width = narrowWindow.matches ? 8 : 16;
  const toHex = (number, digits) => number.toString(16).padStart(digits, '0');
  const lines = [];
  for (let offset = 0; offset < Math.min(bytes.length, HEX_BYTES_MAX); offset += width) {
    const line = bytes.subarray(offset, offset + width);
    const hex = Array.from(line, byte => toHex(byte, 2)).join(' ');
    const text = String.fromCharCode(...line).replace(/[^ -~]/g, '.');
    lines.push(`${toHex(offset, 4)}  ${hex.padEnd(3 * width)} ${text}`);
  }
  const more = bytes.length - HEX_BYTES_MAX;
  if (more > 0) lines.push(`Download the value to see ${formatCount(more, 'more byte')}.`);
  return lines.join('\n');
}

/**
 * Returns the `text` to show, which is null for a binary value, and a `note` about it. `encode`
 * converts edited text back to bytes, and is missing if that would be lossy: a textarea turns every
 * CR and CRLF into LF.
 */
function toEditable(bytes) {
  const decoded = decodeText(bytes);
  const readOnly = 'To change it, download it and upload a new file.';
  if (decoded === null) return { text: null, note: `Binary value. ${readOnly}` };
  const mark = decoded.startsWith(BYTE_ORDER_MARK) ? BYTE_ORDER_MARK : '';
  const newline = decoded.includes('\r\n') ? '\r\n' : '\n';
  const text = decoded.slice(mark.length).replace(/\r\n?/g, '\n');
  const encode = edited => new TextEncoder().encode(mark + edited.replaceAll('\n', newline));
  if (!equalBytes(encode(text), bytes))
    return { text, note: `This text has CR or mixed line endings. ${readOnly}` };
  const kept = [mark && 'byte order mark', newline !== '\n' && 'CRLF line endings'].filter(Boolean);
  return { text, encode, note: kept.length > 0 && `Edits keep the ${kept.join(' and ')}.` };
}

/** Saves bytes or text in a file. */
export function saveFile(name, contents) {
  // A blob has the console's origin, so it must not get a type that a browser would render.
  const href = URL.createObjectURL(new Blob([contents], { type: 'application/octet-stream' }));
  el('a', { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

/** Returns a button that saves `bytes` in a file named after `key`. */
export const downloadButton = (key, getBytes, label = 'Download') =>
  button(label, () => saveFile(key.split('/').findLast(Boolean) ?? 'value', getBytes()));

/** Creates the control for a value. `onUpload` receives each file after it has become the value. */
export function createValueField(key, { onUpload, onError }) {
  const isWritable = isAddressable(key);
  const textarea = el('textarea', { ariaLabel: 'Value', spellcheck: false });
  const picker = el('input', { type: 'file', hidden: true });
  const note = span('muted');
  const viewer = el('pre', { tabIndex: 0 });
  const showText = button('Show text', () => show('text'));
  const showHex = button('Show hex', () => show('hex'));
  const edit = button('Edit', () => show('text'));
  const format = button('Format', () => {
    textarea.value = formatJson(get());
    show('text');
    textarea.dispatchEvent(new Event('input', { bubbles: true }));
  });
  let original, editable, mode;

  /** Shows the value as `text`, `hex` or `formatted`. Only `text` is editable. */
  function render() {
    const formatted = formatJson(get());
    textarea.hidden = mode !== 'text';
    viewer.hidden = mode === 'text';
    viewer.className = mode;
    viewer.textContent = mode === 'hex' ? hexDump(get()) : mode === 'formatted' ? formatted : '';
    edit.hidden = mode !== 'formatted' || textarea.readOnly;
    showText.hidden = mode === 'text' || editable.text === null || !edit.hidden;
    showHex.hidden = mode === 'hex';
    format.hidden = textarea.readOnly || formatted === null || formatted === textarea.value;
    const hint = mode === 'formatted' && 'Formatted for display only. ';
    update(note, hint, isWritable && editable.note);
  }
  narrowWindow.onchange = textarea.oninput = render;

  function show(next) {
    mode = next;
    render();
    // The button that had the focus is now hidden.
    (mode === 'text' ? textarea : viewer).focus();
  }

  function set(bytes) {
    [original, editable] = [bytes, toEditable(bytes)];
    Object.assign(textarea, { value: editable.text, readOnly: !isWritable || !editable.encode });
    const isAsStored = [null, editable.text].includes(formatJson(bytes));
    mode = editable.text === null ? 'hex' : isAsStored ? 'text' : 'formatted';
    render();
  }
  const isTyped = () => !textarea.readOnly && textarea.value !== editable.text;
  const get = () => (isTyped() ? editable.encode(textarea.value) : original);

  picker.onchange = async () => {
    const [file] = picker.files;
    // Allow the same file to be chosen again.
    picker.value = '';
    if (!file) return;
    if (file.size > VALUE_BYTES_MAX) {
      const limit = `${formatNumber(VALUE_BYTES_MAX)} (${formatBytes(VALUE_BYTES_MAX)})`;
      return onError(`${file.name} has ${formatNumber(file.size)} bytes; the limit is ${limit}.`);
    }
    if (isTyped() && !confirm('Replace your edits with this file?')) return;
    try {
      set(new Uint8Array(await file.arrayBuffer()));
    } catch (error) {
      return onError(`Cannot read ${file.name}: ${error.message}`);
    }
    onUpload(file);
  };

  const upload = isWritable && button('Upload…', () => picker.click());
  set(new Uint8Array());
  const actions = row(edit, format, upload, downloadButton(key, get), showText, showHex, note);
  return { element: el('div', {}, textarea, viewer, actions, picker), get, set };
}
