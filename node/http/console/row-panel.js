// The open row of a table: its fields, its changes by field, editing a field, and restoring a version.

import { columnInfo, formatValue, listColumns, readColumn } from './columns.js';
import { button, el, row, span } from './dom.js';
import { escapeInvisible, formatExpiry, formatName, formatTime } from './format.js';
import { renderHistory } from './history.js';
import { putKey, readKey } from './kv.js';
import { nameParameter } from './names.js';
import { link, poll } from './page.js';
import { createCellEditor } from './row-editor.js';
import { splitRow, typeClass } from './rows.js';
import { decodeText, equalBytes } from './value.js';
import { createWriter } from './writer.js';

const EXPANDED_CHANGES = 3;
const FIELDS_MAX = 200;
const VALUE_LENGTH_MAX = 2000;

const fieldsOf = item => (item ? splitRow(decodeText(item.bytes)) : new Map());

const expires = item => Boolean(item && (item.session || item.expires_in_ms !== null));

/** Says when a restored row expires. A version's own deadline cannot be restored. */
function describeExpiry(stored, version) {
  if (!expires(stored)) return expires(version) && 'That version had an expiry. The row gets none.';
  if (!expires(version)) return 'That version had no expiry, so the row no longer expires.';
  return `The row still expires ${formatExpiry(stored)}.`;
}

function clip(text) {
  const more = text.length > VALUE_LENGTH_MAX ? '…' : '';
  return text.slice(0, VALUE_LENGTH_MAX).split('\n').map(escapeInvisible).join('\n') + more;
}

/** Renders pairs of a field's name and its contents. */
function renderFields(fields) {
  const items = fields
    .slice(0, FIELDS_MAX)
    .flatMap(([name, contents]) => [el('dt', {}, formatName(name)), el('dd', {}, contents)]);
  const note = `Showing ${FIELDS_MAX} of ${fields.length} fields.`;
  return [el('dl', {}, items), fields.length > FIELDS_MAX && el('p', { className: 'warn' }, note)];
}

/** Shows the fields that differ between two versions. Strings keep their quotes, as types can change. */
function renderFieldChanges(previous, next) {
  const [before, after] = [fieldsOf(previous), fieldsOf(next)];
  const names = [...new Set([...after.keys(), ...before.keys()])];
  const changes = names
    .filter(name => before.get(name) !== after.get(name))
    .map(name => {
      const removed = before.has(name) && el('del', {}, clip(before.get(name)));
      const added = after.has(name) && el('ins', {}, clip(after.get(name)));
      return [name, [removed, removed && added && ' → ', added]];
    });
  if (changes.length > 0) return renderFields(changes);
  const isSame = previous && next && equalBytes(previous.bytes, next.bytes);
  return el('p', { className: 'muted' }, isSame ? 'No field changed.' : 'No field to compare.');
}

/** Returns an element for the row with this stored `key`, as it is now or was `at` a time. */
export function createRowPanel(signal, { table, key, title, at }, { onClose, onWrite }) {
  const [details, history] = [el('div', {}, el('p', { className: 'muted' }, 'Loading…')), el('div')];
  const review = el('fieldset');
  const writer = createWriter(signal, review);
  /** The row as it was last read, which is null if it does not exist. */
  let current;

  async function restore(version, stored) {
    const expiry = expires(version) ? 'keep' : 'never';
    const draft = { bytes: version.bytes, contentType: version.content_type, expiry };
    const explanations = { precondition_failed: 'the row has changed since this review.' };
    const write = { ...putKey(key, stored, draft), failure: 'Not restored', explanations };
    if (await writer.send(write)) writer.say(`Restored revision ${version.revision}.`, 'good');
    review.replaceChildren();
    onWrite();
  }

  /** The edit is of the row as it was shown, so that it cannot undo a write that the user has not seen. */
  function openEditor(stored, name, json) {
    const onCancel = () => review.replaceChildren();
    async function save(bytes) {
      const draft = { bytes, contentType: stored.content_type, expiry: 'keep' };
      const explanations = { precondition_failed: 'the row has changed since you began this edit.' };
      if (await writer.send({ ...putKey(key, stored, draft), explanations })) writer.say('Saved.', 'good');
      review.replaceChildren();
      onWrite();
    }
    function onValid(bytes) {
      const actions = row(button('Write this', () => save(bytes), 'primary'), button('Cancel', onCancel));
      const changes = renderFieldChanges(stored, { bytes });
      review.replaceChildren(el('div', { className: 'review', tabIndex: -1 }, changes, actions));
      review.firstChild.focus();
    }
    writer.say('');
    review.replaceChildren(createCellEditor({ table, stored, name, json }, { onValid, onCancel }));
    review.querySelector('textarea').focus();
  }

  function renderColumn(item, fields, name) {
    const { json, isDefault } = readColumn(table, fields, name);
    const text = json === undefined ? '(none)' : clip(formatValue(columnInfo(table, name), json));
    const value = span(`${typeClass(json ?? 'null')} ${isDefault ? 'default' : ''}`, text);
    const isEditable = !at && !table.key.some(part => part.name === name);
    const edit = isEditable && button('Edit…', () => openEditor(item, name, json), 'edit');
    if (edit) edit.ariaLabel = `Edit ${formatName(name)}`;
    return [name, [edit, value, isDefault && json !== undefined && span('muted', ' (default)')]];
  }

  function openReview(version) {
    const stored = current;
    const expiry = describeExpiry(stored, version);
    const box = el(
      'div',
      { className: 'review', tabIndex: -1 },
      el('h3', {}, `Restore revision ${version.revision}?`),
      renderFieldChanges(stored, version),
      el('p', { className: 'muted' }, 'Only this row changes, not others that were written with it.'),
      expiry && el('p', { className: 'warn' }, expiry),
      row(
        button('Restore this row', () => restore(version, stored), 'primary'),
        button('Cancel', () => review.replaceChildren()),
      ),
    );
    writer.say('');
    review.replaceChildren(box);
    box.focus();
  }

  function restoreButton(version, label) {
    const isCurrent = current && equalBytes(current.bytes, version.bytes);
    return !isCurrent && button(label, () => openReview(version));
  }

  function renderChange(_, [previous, next], { version }) {
    const isLost = !previous && version !== 1;
    const restorable = next ?? previous;
    const action = restorable && restoreButton(restorable, next ? 'Restore…' : 'Undelete…');
    return [
      isLost && el('p', { className: 'muted' }, 'The previous version is not retained.'),
      restorable && renderFieldChanges(previous, next),
      action && row(action),
    ].flat();
  }

  function renderDetails(item) {
    const time = at && el('p', { className: 'notice warn' }, `As of ${formatTime(at)}.`);
    const absence = at ? 'The row did not exist then.' : 'The row does not exist.';
    if (!item) return [time, el('p', {}, absence)];
    const stored = fieldsOf(item);
    const fields = listColumns(table, [stored]).map(name => renderColumn(item, stored, name));
    const edit = el('a', { href: link('keys', nameParameter('key', key)) }, 'Edit as JSON');
    const action = at ? restoreButton(item, 'Restore this version…') : edit;
    return [time, ...renderFields(fields), action && row(action)];
  }

  poll(signal, async () => {
    const latest = await readKey(key);
    if (current !== undefined && latest?.revision === current?.revision) return;
    const shown = await readKey(key, { values: true, at });
    current = at ? await readKey(key, { values: true }) : shown;
    details.replaceChildren(...renderDetails(shown).filter(Boolean));
    history.replaceChildren(renderHistory(key, renderChange, EXPANDED_CHANGES));
  });
  const heading = el('h2', { tabIndex: -1, title: key }, title);
  const header = el('div', { className: 'title' }, heading, button('Close', onClose));
  const onkeydown = event => event.key === 'Escape' && onClose();
  return el('div', { onkeydown }, header, details, review, writer.element, history);
}
