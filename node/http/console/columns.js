// Reads the columns of a row by the types in the catalog, as `hearth table` does.

import { decodeBase64 } from './names.js';
import { unquote } from './rows.js';

/** Returns what the catalog knows about a column. */
export const columnInfo = (table, name) =>
  Object.hasOwn(table.types ?? {}, name) ? table.types[name] : { type: 'unknown' };

/** Returns the `json` of a column in a Map of `fields`, which may be its default or undefined. */
export function readColumn(table, fields, name) {
  const info = columnInfo(table, name);
  const stored = [name, ...(info.aliases ?? [])].find(field => fields.has(field));
  return stored === undefined ? { json: info.default, isDefault: true } : { json: fields.get(stored) };
}

/** Returns the declared columns, and the other fields of any of these Maps. */
export function listColumns(table, rows) {
  const names = new Set([...table.columns, ...rows.flatMap(fields => [...fields.keys()])]);
  for (const { aliases = [] } of Object.values(table.types ?? {})) aliases.forEach(alias => names.delete(alias));
  return [...names];
}

/** Converts the array of the crate time to RFC 3339. Returns null for any other array. */
function formatTimeArray(numbers) {
  if (![2, 6, 9].includes(numbers.length) || !numbers.every(Number.isInteger)) return null;
  const [year, day, hour, minute, second, nanosecond, ...offset] = numbers;
  const date = new Date(0);
  date.setUTCFullYear(year, 0, day);
  if (numbers.length === 2) return date.toJSON()?.split('T')[0];
  date.setUTCHours(hour - (offset[0] ?? 0), minute - (offset[1] ?? 0), second - (offset[2] ?? 0));
  const fraction = `.${String(nanosecond).padStart(9, '0')}`.replace(/\.?0*$/, '');
  return date.toJSON()?.replace('.000', fraction);
}

function formatHex(json) {
  const value = JSON.parse(json);
  const isByte = number => Number.isInteger(number) && number >= 0 && number < 256;
  const isBase64 = typeof value === 'string' && value.length % 4 === 0 && /^[A-Za-z\d+/]*={0,2}$/.test(value);
  const bytes = isBase64 ? [...decodeBase64(value)] : value;
  if (!Array.isArray(bytes) || !bytes.every(isByte)) return null;
  return `\\x${bytes.map(byte => byte.toString(16).padStart(2, '0')).join('')}`;
}

/** Returns a value as text. A value of another type is shown as it is stored. */
export function formatValue({ type }, json) {
  if (type === 'json') return json;
  const decoded =
    (type === 'bytes' && formatHex(json)) || (type === 'time' && json[0] === '[' && formatTimeArray(JSON.parse(json)));
  return decoded || unquote(json);
}
