// Splits JSON into fields without changing their text, and shows them as cells.

import { el } from './dom.js';
import { escapeInvisible } from './format.js';

const CELL_LENGTH_MAX = 600;
const STRING_OR_PUNCTUATION = /"[^"\\]*(?:\\.[^"\\]*)*"|[[\]{},:]/g;

/** Returns the fields of a JSON object as a Map of texts, which is empty for any other value. */
export function parseRow(text = '') {
  if (!/^\s*\{/.test(text)) return new Map();
  // A JavaScript number would round the IDs above 2^53.
  const exact = (_, value, context) =>
    typeof value === 'number' && context ? JSON.rawJSON(context.source) : value;
  const format = value => (typeof value === 'string' ? value : JSON.stringify(value));
  try {
    const fields = Object.entries(JSON.parse(text, exact));
    return new Map(fields.map(([name, value]) => [name, format(value)]));
  } catch {
    return new Map();
  }
}

/**
 * Splits a valid JSON object or array into `[name, json]` pairs, without changing their text. Parsing
 * would round numbers.
 */
export function splitJson(text) {
  const parts = [];
  let [depth, start, name] = [0, 0, null];
  for (const { 0: token, index } of text.matchAll(STRING_OR_PUNCTUATION)) {
    if (token === '{' || token === '[') {
      if (depth++ === 0) start = index + 1;
    } else if (depth === 1 && token.length === 1) {
      const part = text.slice(start, index).trim();
      if (token === ':') name = JSON.parse(part);
      else if (part) parts.push([name, part]);
      start = index + 1;
    }
    if (token === '}' || token === ']') depth--;
  }
  return parts;
}

/**
 * Returns the JSON of each column of a row. Anything but an object is the column `value`. Without a
 * `text`, that column says so.
 */
export function splitRow(text) {
  if (typeof text !== 'string') return new Map([['value', '"(not JSON)"']]);
  try {
    JSON.parse(text);
  } catch {
    return new Map([['value', JSON.stringify(text)]]);
  }
  return new Map(/^\s*\{/.test(text) ? splitJson(text) : [['value', text.trim()]]);
}

/** Returns a string without its quotes, and any other JSON as it is. */
export const unquote = json => (json.startsWith('"') ? JSON.parse(json) : json);

/** Returns a class for the type of a JSON value. */
export const typeClass = json =>
  /^[-\d]/.test(json) ? 'number' : /^[tf]/.test(json) ? 'boolean' : json === 'null' ? 'null' : '';

/** Renders untrusted text on one line of limited width. Its tooltip has more. */
export function renderCell(text = '') {
  const more = text.length > CELL_LENGTH_MAX ? '…' : '';
  const title = escapeInvisible(text.slice(0, CELL_LENGTH_MAX)) + more;
  return el('div', { className: 'cell', title }, title);
}
