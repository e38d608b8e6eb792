// The form that changes one column of a row. A node converts and checks the value, as for
// `hearth table set`.

import { request } from './api.js';
import { columnInfo, formatValue } from './columns.js';
import { button, el, field, row, update } from './dom.js';
import { formatName } from './format.js';
import { decodeText } from './value.js';

/** Returns text that stands for `json` again. A text field would change a CR. */
function toText(info, json) {
  const text = formatValue(info, json);
  return json.startsWith('"') && /^(null|NULL)$|^"|\r/.test(text) ? json : text;
}

/** Returns the bytes of the changed row, or throws the reason why it is invalid. */
async function changeRow(table, stored, name, text) {
  const draft = { row: decodeText(stored.bytes) ?? '', set: { [name]: text } };
  const response = await request(`/v1/tables/${encodeURIComponent(table.prefix)}`, {
    method: 'POST',
    headers: { 'content-type': 'application/json' },
    body: JSON.stringify({ rows: [draft] }),
  });
  const [{ row, error }] = JSON.parse(response.text).results;
  if (error) throw new Error(error);
  return new TextEncoder().encode(row);
}

/** Returns the form. `onValid` receives the bytes of the changed row. */
export function createCellEditor({ table, stored, name, json }, { onValid, onCancel }) {
  const info = columnInfo(table, name);
  const input = el('textarea', { name: 'cell', rows: 2, spellcheck: false });
  input.value = json === undefined ? '' : toText(info, json);
  const problem = el('p', { className: 'bad', role: 'alert' });

  async function review() {
    try {
      onValid(await changeRow(table, stored, name, input.value));
    } catch (error) {
      update(problem, `Not valid: ${error.message}`);
    }
  }
  input.onkeydown = event => event.key === 'Enter' && event.ctrlKey && review();
  return el(
    'div',
    { className: 'review cell-editor' },
    field(`${formatName(name)} (${info.type})`, input),
    el('p', { className: 'muted' }, 'Text needs no quotes. Write null for no value, and "null" for that text.'),
    problem,
    row(button('Review…', review, 'primary'), button('Cancel', onCancel)),
  );
}
