// The Tables view: the tables, one page of rows as a grid, and an open row.
//
// Parameters: `table` is the prefix, and `key` the stored key of the open row. `index`, `equal`,
// `start`, `end`, `reverse`, `at`, `after`, `column`, `operator` and `value` are those of
// `GET /v1/tables/{table}`.

import { getJson } from './api.js';
import { el, span, update } from './dom.js';
import { formatName, formatNumber } from './format.js';
import { createGrid } from './grid.js';
import { createLookup } from './lookup.js';
import { childController, confirmDiscard, link, poll } from './page.js';
import { formatKey } from './plain-keys.js';
import { createRowPanel } from './row-panel.js';

function parsePlace(parameters) {
  const names = ['table', 'index', 'start', 'end', 'reverse', 'at', 'after', 'column', 'operator', 'value', 'key'];
  const place = Object.fromEntries(names.map(name => [name, parameters.get(name)]));
  return { ...place, equal: parameters.getAll('equal') };
}

function renderEmpty(isRestricted) {
  if (isRestricted) return el('p', {}, 'There is no table that this login may read as a whole.');
  const code = text => el('code', {}, text);
  return el(
    'p',
    {},
    ['No tables yet. An application declares them with ', code('App::table'), ', and '],
    [code('hearth table import'), ' loads one. Any other data is under '],
    [el('a', { href: '#keys' }, 'Keys'), '.'],
  );
}

export function tablesView(signal) {
  const list = el('nav', { className: 'table-list', ariaLabel: 'Tables' });
  const main = el('section', { className: 'table-main' }, el('p', { className: 'muted' }, 'Loading…'));
  const panel = el('aside', { className: 'row-panel' });
  let catalog, place, grid;
  /** What the grid and the panel show, and the controllers that close them. */
  const [shown, controllers] = [{}, {}];

  /** Calls `open` with a new signal, unless the part already shows `subject`. */
  function reopen(part, subject, open) {
    if (shown[part] === JSON.stringify(subject)) return;
    shown[part] = JSON.stringify(subject);
    controllers[part]?.abort();
    controllers[part] = childController(signal);
    open(controllers[part].signal);
  }

  function renderLink({ name, prefix, rows }, selected) {
    const properties = { href: link('tables', { table: prefix, at: place.at }), title: prefix };
    const ariaCurrent = prefix === selected ? 'page' : null;
    const count = span('muted', formatNumber(rows));
    return el('a', { ...properties, ariaCurrent }, span('', formatName(name)), count);
  }

  function render() {
    if (!catalog || !place) return;
    const prefix = place.table ?? catalog.items[0]?.prefix;
    const table = catalog.items.find(table => table.prefix === prefix);
    const linkTo = changes => link('tables', { ...place, table: prefix, ...changes });
    update(list, catalog.items.map(table => renderLink(table, prefix)));

    const { key, ...query } = place;
    // A new count must not reset the form.
    reopen('grid', [table && { ...table, rows: 0 }, query], signal => {
      grid = table && createGrid(signal, table, query);
      const missing = prefix && el('p', { className: 'bad' }, `There is no table ${formatName(prefix)}.`);
      if (!table) return main.replaceChildren(missing || renderEmpty(catalog.is_restricted));
      const focused = main.contains(document.activeElement) && document.activeElement.name;
      const title = el('h2', {}, formatName(table.name), ' ', span('name muted', formatName(prefix)));
      const lookup = createLookup(table, query, changes => {
        const hash = linkTo({ ...changes, after: null, key: null });
        if (hash === location.hash) grid.refresh();
        location.hash = hash;
      });
      main.replaceChildren(title, lookup, grid.element);
      if (focused) lookup.elements[focused]?.focus();
    });
    grid?.select(key, linkTo);
    reopen('panel', [table && prefix, key, place.at], signal => {
      const close = () => (location.hash = link('tables', { ...place, table: prefix, key: null }));
      if (!key || !table) return panel.replaceChildren();
      const row = { table, key, title: formatKey(catalog.items, key), at: place.at };
      panel.replaceChildren(createRowPanel(signal, row, { onClose: close, onWrite: () => grid?.refresh() }));
      panel.querySelector('h2')?.focus();
    });
  }

  poll(signal, async () => {
    catalog = await getJson('/v1/tables');
    if (!signal.aborted) render();
  });
  return {
    element: el('div', { className: 'tables' }, list, main, panel),
    mayNavigate: parameters =>
      parameters.get('key') === place.key || confirmDiscard(controllers.panel?.signal),
    navigate(parameters) {
      place = parsePlace(parameters);
      render();
    },
  };
}
