// Deletes a folder, after the user has confirmed its keys.
//
// `DELETE /v1/kv?prefix=` would also delete the keys written after the count. Instead, one
// transaction deletes the range only if it is unchanged.

import { getJson } from './api.js';
import { button, el, field, row, span, update } from './dom.js';
import { formatCount, formatName, formatNumber, quoteForShell } from './format.js';
import { listKeys } from './kv.js';
import { createWriter } from './writer.js';

/** The server's limit for the range deletes of a transaction. */
const FOLDER_KEYS_MAX = 100_000;
const SHOWN_KEYS_MAX = 8;
const NEVER_REVERTED = /^(hearth\/(queues|schedules)|web_sessions(_deleted)?)\//;
const CONFIRMATION = 'delete permanently';
const UNDOABLE =
  'You can undo this while the history lasts, except for session keys, web sessions, jobs and Once records.';

/** Returns the first page of the folder, with its count. Throws if the console cannot delete it. */
async function readFolder(prefix) {
  const page = await listKeys(prefix, { limit: SHOWN_KEYS_MAX, count: true });
  if (page.count > FOLDER_KEYS_MAX) {
    const limit = `the limit is ${formatNumber(FOLDER_KEYS_MAX)}. Use "hearth kv delete --prefix".`;
    throw new Error(`it has ${formatCount(page.count, 'key')}; ${limit}`);
  }
  if (page.count === 0) throw new Error('it has no keys.');
  return page;
}

/** Returns a warning, unless the node confirms that the history can hold the deleted values. */
async function findUndoWarning(prefix) {
  if (NEVER_REVERTED.test(prefix)) return 'This cannot be undone: a revert leaves these keys alone.';
  return getJson('/v1/history', { prefix }).then(
    history =>
      !history.is_delete_undoable &&
      (history.binary_keys > 0
        ? 'This cannot be undone: some of these keys are not UTF-8. Take a backup first.'
        : 'This cannot be undone: the history cannot hold these values. Take a backup first.'),
    error => `This may be impossible to undo. Cannot check the history: ${error.message}`,
  );
}

function renderUndo(prefix, revision) {
  const period = `--to ${revision - 1} --until ${revision}`;
  const command = `hearth kv revert ${period} -- ${quoteForShell(prefix)}`;
  return ['To undo this while the history lasts, run ', el('code', {}, command)];
}

const deleteFolder = (prefix, { revision, count }) => ({
  method: 'POST',
  path: '/v1/txn',
  headers: { 'content-type': 'application/json' },
  body: JSON.stringify({
    if: [{ unchanged: { prefix, revision, count } }],
    then: [{ op: 'delete_range', prefix }],
  }),
  failure: 'Not deleted',
});

/** Returns an element that counts the keys, asks for confirmation and reports the outcome. */
export function createFolderDeletion(signal, prefix, onClose) {
  const details = el('div', {}, el('p', { className: 'muted' }, 'Counting…'));
  const undo = el('p');
  const close = button('Cancel', onClose);
  const controls = el('fieldset', {}, row(close));
  const writer = createWriter(signal, controls);

  async function deleteAll(page, warning) {
    controls.replaceChildren(row(button('Dismiss', onClose)));
    update(details);
    const response = await writer.send(deleteFolder(prefix, page));
    if (!response) return;
    const { succeeded, revision } = JSON.parse(response.text);
    if (!succeeded) {
      const advice = 'Delete it again to count its current keys.';
      return writer.say(`Not deleted: the folder has changed since the count. ${advice}`, 'bad');
    }
    writer.say(`Deleted ${formatCount(page.count, 'key')} at revision ${revision}.`, 'good');
    if (!warning) update(undo, renderUndo(prefix, revision));
  }

  function review([page, warning]) {
    const total = formatCount(page.count, 'key');
    const names = page.items.map(({ key }) => formatName(key));
    const more = page.count - names.length;
    const scope = `This folder and its subfolders have ${total}. `
      + 'If a key is added, changed or removed before you confirm, nothing is deleted.';
    const list = el('pre', {}, names.join('\n'), more > 0 && `\nand ${formatNumber(more)} more`);
    const outlook = warning
      ? el('p', { className: 'notice bad' }, el('b', {}, warning))
      : el('p', {}, UNDOABLE);
    update(details, el('p', {}, scope), list, outlook);
    const submit = button(`Delete ${total}`, () => deleteAll(page, warning), 'danger');
    close.before(submit);
    if (!warning) return;
    const typed = el('input', { name: 'confirmation', autocomplete: 'off' });
    typed.oninput = () => (submit.disabled = typed.value.trim() !== CONFIRMATION);
    typed.oninput();
    submit.before(field(`Type “${CONFIRMATION}” to confirm`, typed));
  }

  Promise.all([readFolder(prefix), findUndoWarning(prefix)]).then(review, error => {
    update(details);
    writer.say(`Cannot delete the folder: ${error.message}`, 'bad');
  });
  const heading = el('h3', {}, 'Delete the folder ', span('name', formatName(prefix)));
  const properties = { className: 'review', ariaLabel: 'Delete the folder', tabIndex: -1 };
  return el('section', properties, heading, details, writer.element, undo, controls);
}
