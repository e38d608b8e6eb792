// A key's changes, newest first. Values are read only for the changes that are expanded. The
// version before revision R is the key as it was at R - 1.

import { getJson, isAddressable } from './api.js';
import { renderChange, renderDiff } from './diff.js';
import { button, el, row, span, update } from './dom.js';
import { formatContentType, formatExpiry, formatTime } from './format.js';
import { readKey } from './kv.js';
import { downloadButton } from './value.js';

/** Number of changes per page. Only one page is in memory. */
const PAGE_CHANGES = 10;
const EVENTS = { put: 'Changed', delete: 'Deleted', expire: 'Expired' };

// The remaining time of a past TTL is measured from now, so it would mislead.
const describeExpiry = item =>
  item.session || item.expires_in_ms === null ? formatExpiry(item) : 'after a TTL';

/** Returns a page of `GET /v1/history/{key}`. */
async function readChanges(key, before) {
  if (isAddressable(key))
    return getJson(`/v1/history/${encodeURIComponent(key)}`, { before, limit: PAGE_CHANGES });
  // No path can name this key. Lists find its versions since its creation, without their times.
  const page = { items: [], next: before, oldest_revision: 0 };
  try {
    do {
      const item = await readKey(key, { revision: page.next && page.next - 1 });
      if (item) page.items.push({ ...item, event: 'put' });
      page.next = item?.version > 1 ? item.revision : null;
    } while (page.next && page.items.length < PAGE_CHANGES);
    return page;
  } catch (error) {
    if (error.problem?.code !== 'compacted') throw error;
    return { items: page.items, oldest_revision: error.problem.oldest_revision };
  }
}

/** Returns the key before and after a change. Each is null if it did not exist, or is not retained. */
async function readVersions(key, { revision, event, version }, oldest) {
  const read = revision => readKey(key, { values: true, revision });
  const previous = version !== 1 && revision > oldest ? await read(revision - 1) : null;
  return [previous, event === 'put' ? await read(Math.max(revision, oldest)) : null];
}

function renderValues(key, [previous, item], { version }) {
  const download = (label, { bytes }) => row(downloadButton(key, () => bytes, label));
  const note = !previous && version !== 1 && el('p', {}, 'The previous value is not retained.');
  if (!item && !previous) return note;
  if (!item)
    return [renderDiff(previous.bytes, new Uint8Array()), download('Download last value', previous)];
  const change = (name, describe) =>
    renderChange(name, previous && describe(previous), describe(item));
  return [
    note,
    change('Content type', it => formatContentType(it.content_type)),
    change('Expires', describeExpiry),
    renderDiff(previous?.bytes, item.bytes),
    download('Download this version', item),
  ];
}

function renderEntry(key, change, oldest, render) {
  const { revision, event, version, time } = change;
  const verb = version === 1 ? 'Created' : (EVENTS[event] ?? event);
  const title = el('b', { className: event === 'put' ? '' : 'bad' }, verb);
  const summary = el('summary', {}, title, ` at revision ${revision} `);
  summary.append(span('muted', formatTime(time)));
  const values = el('div', {}, 'Loading…');
  const failure = error => span('bad', `Cannot read this version: ${error.message}`);
  const load = async () => render(key, await readVersions(key, change, oldest), change);
  const ontoggle = async ({ target }) => target.open && update(values, await load().catch(failure));
  return el('details', { ontoggle }, summary, values);
}

/**
 * Returns an element that loads the history, also of a key that no longer exists. `render` shows the
 * versions before and after a change. The first `openCount` changes are expanded.
 */
export function renderHistory(key, render = renderValues, openCount = 1) {
  const heading = el('h3', { tabIndex: -1 }, 'History');
  const [entries, footer] = [el('div'), el('p', { className: 'muted' })];

  async function showPage(before) {
    if (footer.contains(document.activeElement)) heading.focus();
    update(footer, 'Loading…');
    try {
      const { items, next, oldest_revision: oldest } = await readChanges(key, before);
      entries.replaceChildren(...items.map(change => renderEntry(key, change, oldest, render)));
      for (const entry of [...entries.children].slice(0, openCount)) entry.open = true;
      const end = [
        items.length === 0 && 'No changes. ',
        oldest > 1 && `The oldest retained revision is ${oldest}.`,
      ];
      update(footer, next ? button('Older versions', () => showPage(next)) : end);
    } catch (error) {
      const message = span('bad', `Cannot read the history: ${error.message} `);
      footer.replaceChildren(message, button('Try again', () => showPage(before)));
    }
  }
  showPage(null);
  return el('section', { className: 'history' }, heading, entries, footer);
}
