// Shows the key of a row as its table and its values, such as `users 148`.

import { getJson } from './api.js';
import { el } from './dom.js';
import { formatName } from './format.js';
import { nameParameter } from './names.js';
import { link } from './page.js';

const WIDTHS = { integer: 20, integer128: 40 };

/** Returns the tables, or none if they are unavailable. Keys are then shown as they are stored. */
export const readTables = () => getJson('/v1/tables').then(({ items }) => items, () => []);

/** Returns null unless `text` has the type. The format is that of `node/library/store/src/name`. */
function decodePart(text, type) {
  const width = WIDTHS[type];
  if (!width) return text;
  if (text.length !== width || !/^-?\d+$/.test(text)) return null;
  return String(text[0] === '-' ? BigInt(text.slice(1)) - 10n ** BigInt(width - 1) : BigInt(text));
}

/** Returns the `table` that has `key` and the values of its `parts`, or null. */
export function decodeKey(tables, key) {
  const table = tables.find(({ prefix, is_declared }) => is_declared && key.startsWith(prefix));
  if (!table) return null;
  const texts = key.slice(table.prefix.length).split('#');
  const unescape = text => text.replace(/%[0-2][\dA-F]/g, decodeURIComponent);
  const leading = texts.splice(0, table.key.length - 1).map(unescape);
  if (texts.length === 0) return null;
  const parts = [...leading, texts.join('#')].map((text, i) => decodePart(text, table.key[i].type));
  return parts.includes(null) ? null : { table, parts };
}

export function formatKey(tables, key) {
  const plain = decodeKey(tables, key);
  return plain ? `${formatName(plain.table.name)} ${plain.parts.map(formatName).join(', ')}` : formatName(key);
}

/** Returns a link that opens a row in its table, and any other key under Keys. */
export function renderKeyLink(tables, key) {
  const table = key.isWellFormed() && decodeKey(tables, key)?.table;
  const href = table ? link('tables', { table: table.prefix, key }) : link('keys', nameParameter('key', key));
  return el('a', { className: 'name', href, title: formatName(key) }, formatKey(tables, key));
}
