// Downloads the selected rows of a table as CSV for a spreadsheet.

import { columnInfo, formatValue, readColumn } from './columns.js';
import { button, span, update } from './dom.js';
import { formatCommand, formatCount } from './format.js';
import { scanPages } from './row-pages.js';
import { typeClass } from './rows.js';
import { saveFile } from './value.js';

/** The browser holds the whole file. */
const PAGES_MAX = 100;
const BYTES_MAX = 64 * 1024 * 1024;

/** A spreadsheet computes such text, even in quotes. An apostrophe before it prevents that. */
const FORMULA = /^\s*[=+\-@＝＋－＠]/;

const quote = text => `"${FORMULA.test(text) ? "'" : ''}${text.replaceAll('"', '""')}"`;

/** Only null is an empty field without quotes. */
function toField(info, json = 'null') {
  if (json === 'null') return '';
  if (typeClass(json)) return json;
  const text = formatValue(info, json);
  if (info.type === 'decimal' && /^-[\d.]+$/.test(text)) return text;
  // Few programs read the name of a zone after the offset.
  return quote(info.type === 'time' ? text.replace(/(?<=.)\[.*\]$/, '') : text);
}

function toCsv(table, columns, rows) {
  const lines = rows.map(({ key, parts, fields }) => [
    ...table.key.map((_, i) => (parts ? toField({}, parts[i]) : i === 0 ? quote(key) : '')),
    ...columns.map(name => toField(columnInfo(table, name), readColumn(table, fields, name).json)),
  ]);
  const header = [...table.key.map(({ name }) => name), ...columns].map(quote);
  return [header, ...lines].map(line => `${line.join(',')}\n`).join('');
}

/** Returns a button and its status. `findColumns` returns the fields to write for some rows. */
export function createCsvDownload(signal, table, query, findColumns) {
  const status = span('muted');
  status.ariaLive = 'polite';
  const isTooLarge = ({ pages, bytes }) => pages >= PAGES_MAX || bytes > BYTES_MAX;

  async function download() {
    const { rows, next, scanned } = await scanPages(signal, table.prefix, { ...query, after: null }, isTooLarge);
    if (signal.aborted) return;
    if (next !== null) {
      const command = formatCommand('hearth table export', table.prefix);
      throw new Error(`it stopped after ${formatCount(scanned, 'row')}. Narrow the lookup, or run ${command}`);
    }
    saveFile(`${table.name}.csv`, toCsv(table, findColumns(rows), rows));
    update(status, `Downloaded ${formatCount(rows.length, 'row')}.`);
  }

  const control = button('Download CSV', async () => {
    control.disabled = true;
    update(status, 'Reading…');
    await download().catch(error => update(status, span('bad', `Not downloaded: ${error.message}`)));
    control.disabled = false;
  });
  return [control, status];
}
