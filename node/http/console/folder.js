// Deletes a folder, after the user has confirmed its keys.
//
// `DELETE /v1/kv?prefix=` would also delete the keys written after the count. Instead, transactions
// name each counted key and require its counted revision. A large folder is therefore not deleted
// atomically, and the deletion stops at the first transaction that fails.

import { button, el, row, span, update } from './dom.js';
import { formatCount, formatName, formatNumber } from './format.js';
import { PAGE_KEYS_MAX, listKeys } from './kv.js';
import { createWriter } from './writer.js';

const FOLDER_KEYS_MAX = 10_000;
const SHOWN_KEYS_MAX = 8;
const TXN_KEYS_MAX = 128;
/** A key appears twice in the 4 MiB of a transaction, with up to six bytes per character. */
const TXN_CHARACTERS_MAX = 300_000;
const USE_CLI = 'Use "hearth kv delete --prefix".';

/** Returns the folder's items at one revision. Throws if the console cannot delete them all. */
async function readFolder(prefix) {
  let page = await listKeys(prefix, { limit: PAGE_KEYS_MAX, count: true });
  const { items, count, revision } = page;
  if (count > FOLDER_KEYS_MAX) {
    const limit = `the console's limit is ${formatNumber(FOLDER_KEYS_MAX)}`;
    throw new Error(`it has ${formatCount(count, 'key')}; ${limit}. ${USE_CLI}`);
  }
  while (page.next !== null) {
    page = await listKeys(prefix, { limit: PAGE_KEYS_MAX, after: page.next, revision });
    items.push(...page.items);
  }
  const binary = items.find(({ key }) => !key.isWellFormed());
  if (binary) throw new Error(`the key ${formatName(binary.key)} is not UTF-8. ${USE_CLI}`);
  if (items.length === 0) throw new Error('it has no keys.');
  return items;
}

const deleteKeys = items => ({
  method: 'POST',
  path: '/v1/txn',
  headers: { 'content-type': 'application/json' },
  body: JSON.stringify({
    if: items.map(({ key, revision }) => ({ key, revision })),
    then: items.map(({ key }) => ({ op: 'delete', key })),
  }),
  failure: 'Stopped',
});

/** Returns an element that counts the keys, asks for confirmation and reports the outcome. */
export function createFolderDeletion(signal, prefix, onClose) {
  const details = el('div', {}, el('p', { className: 'muted' }, 'Counting…'));
  const close = button('Cancel', onClose);
  const controls = el('fieldset', {}, row(close));
  const writer = createWriter(signal, controls);

  async function deleteAll(items) {
    controls.replaceChildren(row(button('Dismiss', onClose)));
    const longest = Math.max(...items.map(({ key }) => key.length));
    const step = Math.min(TXN_KEYS_MAX, Math.floor(TXN_CHARACTERS_MAX / longest));
    const total = formatCount(items.length, 'key');
    for (let done = 0; done < items.length; done += step) {
      update(details, el('p', {}, `Confirmed as deleted: ${formatNumber(done)} of ${total}.`));
      const response = await writer.send(deleteKeys(items.slice(done, done + step)));
      if (!response) return;
      if (!JSON.parse(response.text).succeeded) {
        const advice = 'Delete the folder again to count the remaining keys.';
        return writer.say(`Stopped: a key has changed since the count. ${advice}`, 'bad');
      }
    }
    update(details);
    writer.say(`Deleted ${total}.`, 'good');
  }

  function review(items) {
    const total = formatCount(items.length, 'key');
    const names = items.slice(0, SHOWN_KEYS_MAX).map(({ key }) => formatName(key));
    const more = items.length - names.length;
    const scope = `This folder and its subfolders have ${total}. Newer keys will be kept. `
      + 'If one of these keys changes or expires, the deletion stops partway.';
    const list = el('pre', {}, names.join('\n'), more > 0 && `\nand ${formatNumber(more)} more`);
    update(details, el('p', {}, scope), list);
    close.before(button(`Delete ${total}`, () => deleteAll(items), 'danger'));
  }

  readFolder(prefix).then(review, error => {
    update(details);
    writer.say(`Cannot delete the folder: ${error.message}`, 'bad');
  });
  const heading = el('h3', {}, 'Delete the folder ', span('name', formatName(prefix)));
  const properties = { className: 'review', ariaLabel: 'Delete the folder', tabIndex: -1 };
  return el('section', properties, heading, details, writer.element, controls);
}
