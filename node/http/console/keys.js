// The Keys view: one page of a folder, next to the editor.
//
// Parameters: `key` is the open key, `prefix` selects the list (by default the key's folder), and
// `after` selects its page. A refresh reads one page, whatever the number of keys or writes.
// `contains` lists search results instead. See `nameParameter` for names that are not UTF-8.

import { button, createTable, el, pageLinks, row, span, update } from './dom.js';
import { createEditor } from './editor.js';
import { createFolderDeletion } from './folder.js';
import {
  formatBytes,
  formatCount,
  formatExpiry,
  formatName,
  fromSingleLine,
  toSingleLine,
} from './format.js';
import { listKeys, searchKeys } from './kv.js';
import { nameParameter, parseName } from './names.js';
import { childController, confirmDiscard, findWarning, link, poll } from './page.js';
import { decodeKey, readTables } from './plain-keys.js';

const DELIMITER = '/';
const PAGE_ROWS = 100;
const TYPING_DELAY_MS = 200;

const folderOf = key => key.slice(0, key.lastIndexOf(DELIMITER) + 1);

function parsePlace(parameters) {
  const key = parseName(parameters, 'key') || null;
  const prefix = parseName(parameters, 'prefix') ?? folderOf(key ?? '');
  const contains = parameters.get('contains') ?? '';
  return { key, prefix, contains, after: parameters.get('after') };
}

const placeLink = ({ key, prefix, contains, after }) =>
  link('keys', {
    ...nameParameter('prefix', prefix === folderOf(key ?? '') ? null : prefix),
    contains: contains || null,
    after,
    ...nameParameter('key', key),
  });

function renderBreadcrumbs(place) {
  const crumb = (text, prefix) =>
    el('a', { className: 'name', href: placeLink({ key: place.key, prefix }) }, text);
  const folders = [...place.prefix.matchAll(/[^/]*\//g)].map(({ 0: name, index }) =>
    crumb(formatName(name), place.prefix.slice(0, index + name.length)),
  );
  return [crumb('All keys', ''), ...folders];
}

function toRows({ prefixes, items }, place, tables) {
  const folder = folderOf(place.prefix);
  const nameCell = (name, target) => {
    const plain = name === target.key && decodeKey(tables, name);
    const parts = plain && plain.table.prefix === folder ? plain.parts : [name.slice(folder.length) || name];
    return el('a', { className: 'name', href: placeLink(target) }, parts.map(formatName).join(', '));
  };
  const folderRows = prefixes.map(prefix => ({
    id: `folder ${prefix}`,
    className: 'folder',
    cells: [nameCell(prefix, { key: place.key, prefix }), '', span('muted', 'folder'), ''],
  }));
  const keyRows = items.map(item => ({
    id: `key ${item.key}`,
    className: item.key === place.key ? 'selected' : '',
    cells: [
      nameCell(item.key, { ...place, key: item.key }),
      item.revision,
      formatBytes(item.size),
      formatExpiry(item).replace('never', ''),
    ],
  }));
  return [...folderRows, ...keyRows];
}

/** Creates the list for one prefix and page. `render` updates its links after the key changed. */
function createList(signal, getPlace, { onSearchAgain, onDelete }) {
  const { prefix, contains, after } = getPlace();
  const table = createTable('Keys', ['Key', 'Revision', 'Size', 'Expires'], 'No matching keys.');
  const breadcrumbs = el('nav', { className: 'breadcrumbs', ariaLabel: 'Folders' });
  const [pages, total] = [span('pages'), el('span', { className: 'muted', ariaLive: 'polite' })];
  const note = span('muted');
  let page = null;
  let tables = [];

  function render() {
    const place = getPlace();
    update(breadcrumbs, renderBreadcrumbs(place));
    const own = tables.find(it => prefix.startsWith(it.prefix));
    update(note, own && el('a', { href: link('tables', { table: own.prefix }) }, 'Show as a table'));
    if (!page) return;
    table.show(toRows(page, place, tables));
    update(pages, pageLinks(after, page.next, after => placeLink({ ...place, after })));
  }

  // Counting visits every key, so it is not part of a refresh.
  async function count() {
    update(total, 'Counting…');
    try {
      const { count, revision } = await listKeys(prefix, { limit: 1, count: true });
      update(total, `${formatCount(count, 'key')} at revision ${revision}`);
    } catch (error) {
      update(total, span('bad', error.message));
    }
  }

  // A search reads many keys, so it is not refreshed either.
  async function search() {
    try {
      page = await searchKeys(signal, prefix, contains, { after, limit: PAGE_ROWS });
      const searched = formatCount(page.searched, 'key');
      const rest = page.next !== null && ' The next page continues the search.';
      update(total, `Found ${page.items.length} among ${searched}.`, rest);
      render();
    } catch (error) {
      table.element.remove();
      update(total, span('bad', error.message));
    }
  }

  async function refresh() {
    page = await listKeys(prefix, { after, delimiter: DELIMITER, limit: PAGE_ROWS });
    if (!signal.aborted) render();
  }

  readTables().then(items => {
    tables = items;
    if (!signal.aborted) render();
  });
  if (contains) search();
  else poll(signal, refresh);
  const prefixActions = prefix.isWellFormed() && [
    button('Count keys', count),
    prefix.endsWith(DELIMITER) && button('Delete folder…', () => onDelete(prefix), 'destructive'),
  ];
  // Search results offer no deletion, which would seem to apply only to the keys that were found.
  const actions = contains ? button('Search again', onSearchAgain) : prefixActions;
  const footer = row(actions, total, note, pages);
  return { element: el('div', {}, breadcrumbs, table.element, footer), render };
}

export function keysView(signal) {
  const search = el('input', { type: 'search', placeholder: 'Key prefix', ariaLabel: 'Prefix' });
  const contains = el('input', { type: 'search', name: 'contains', placeholder: 'Name contains' });
  contains.ariaLabel = contains.placeholder;
  const deletionPane = el('div');
  const listPane = el('section', { ariaLabel: 'Key list', tabIndex: -1 });
  const editorPane = el('div', { className: 'editor-pane' });
  let place = {};
  let list, listController, editorController, typingTimer;
  let deletionController = childController(signal);

  const go = changes => {
    location.hash = placeLink({ ...place, ...changes });
  };

  function closeDeletion() {
    if (deletionPane.contains(document.activeElement)) listPane.focus();
    deletionController.abort();
    deletionPane.replaceChildren();
  }

  function openDeletion(prefix) {
    if (!confirmDiscard(deletionController.signal)) return;
    closeDeletion();
    deletionController = childController(signal);
    deletionPane.append(createFolderDeletion(deletionController.signal, prefix, closeDeletion));
    deletionPane.firstChild.focus();
  }

  function openList() {
    // A confirmation must not stay above another list, but a running deletion continues.
    if (!findWarning(deletionController.signal)) closeDeletion();
    const hadFocus = listPane.contains(document.activeElement);
    listController?.abort();
    listController = childController(signal);
    const actions = { onSearchAgain: openList, onDelete: openDeletion };
    list = createList(listController.signal, () => place, actions);
    listPane.replaceChildren(list.element);
    if (hadFocus) listPane.focus();
  }

  function openEditor() {
    const hadFocus = editorPane.contains(document.activeElement);
    editorController?.abort();
    editorController = childController(signal);
    if (place.key === null) {
      editorPane.replaceChildren();
      if (hadFocus) listPane.focus({ preventScroll: true });
      return;
    }
    const close = () => go({ key: null });
    editorPane.replaceChildren(createEditor(editorController.signal, place.key, close));
    editorPane.querySelector('h2').focus();
  }

  function show(next) {
    const previous = place;
    place = next;
    if (['prefix', 'contains', 'after'].some(name => place[name] !== previous[name])) openList();
    if (place.key !== previous.key) openEditor();
    list.render();
  }

  search.oninput = contains.oninput = () => {
    clearTimeout(typingTimer);
    typingTimer = setTimeout(() => {
      if (signal.aborted) return;
      const prefix = fromSingleLine(search.value, place.prefix);
      show({ key: place.key, prefix, contains: contains.value, after: null });
      history.replaceState(history.state, '', placeLink(place));
    }, TYPING_DELAY_MS);
  };

  const create = button('New key…', () => {
    const text = prompt('Name of the new key', search.value) ?? '';
    const key = fromSingleLine(text, place.prefix);
    if (key) go({ key, prefix: folderOf(key), contains: '', after: null });
  });
  const panes = el('div', { className: 'columns' }, listPane, editorPane);
  return {
    element: el('div', {}, row(search, contains, create), deletionPane, panes),
    mayNavigate: parameters =>
      parsePlace(parameters).key === place.key || confirmDiscard(editorController?.signal),
    navigate(parameters) {
      clearTimeout(typingTimer);
      show(parsePlace(parameters));
      search.value = toSingleLine(place.prefix);
      contains.value = place.contains;
    },
  };
}
