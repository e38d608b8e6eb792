// One page of a table's rows, with a column for each part of the key and each field.

import { getText } from './api.js';
import { createTable, el, pageLinks, row, span, update } from './dom.js';
import { formatCount, formatName, formatNumber, formatTime } from './format.js';
import { fieldPath, orderColumns } from './lookup.js';
import { poll } from './page.js';
import { renderCell, splitJson, splitRow, typeClass, unquote } from './rows.js';

const PAGE_ROWS = 50;
const COLUMNS_MAX = 100;

/** Returns the page. Each row has its stored `key`, and the JSON of its `parts` and `fields`. */
async function readPage(prefix, query) {
  const parameters = { ...query, table: null, limit: PAGE_ROWS, count: true };
  const text = await getText(`/v1/tables/${encodeURIComponent(prefix)}`, parameters);
  const rows = splitJson(new Map(splitJson(text)).get('items')).map(([, json]) => {
    const item = new Map(splitJson(json));
    const parts = item.has('primary_key') && splitJson(item.get('primary_key')).map(([, part]) => part);
    return { key: unquote(item.get('key')), parts, fields: splitRow(item.get('row')) };
  });
  return { ...JSON.parse(text), rows };
}

function renderValue(json = '') {
  const cell = renderCell(unquote(json));
  cell.className += ` ${typeClass(json)}`;
  return cell;
}

/** Returns the fields to show, without those that only repeat a part of the key. */
function findColumns(table, rows) {
  const names = new Set([...table.columns, ...rows.flatMap(({ fields }) => [...fields.keys()])]);
  for (const [position, { name }] of table.key.entries()) {
    const repeats = ({ fields, parts }) => !fields.has(name) || fields.get(name) === parts[position];
    if (rows.every(repeats)) names.delete(name);
  }
  return [...names];
}

/** Creates the grid for `query`. `select` sets the open row, and the function that builds links. */
export function createGrid(signal, table, query) {
  const grid = createTable('Rows', [], 'No matching rows.');
  const [summary, pages] = [span('muted'), span('pages')];
  const problem = el('p', { className: 'notice bad' });
  let page, selectedKey, linkTo;

  /** A column that begins the key or a ready index has an `order`, as `{index}`. */
  function renderHeading(name, order, isNumeric) {
    const className = `cell ${isNumeric ? 'number' : ''}`;
    const isSorted = name === orderColumns(table, query.index)[0];
    if (!isSorted && (!order || (order.index && query.at)))
      return el('div', { className }, formatName(name));
    const changes = isSorted
      ? { reverse: query.reverse ? null : true }
      : { ...order, reverse: null, equal: [], start: null, end: null };
    const arrow = isSorted ? (query.reverse ? ' ↓' : ' ↑') : '';
    return el('a', { className, href: linkTo({ ...changes, after: null }) }, formatName(name), arrow);
  }

  function toRow({ key, parts, fields }, columns) {
    // A key of another type is shown as it is stored.
    const texts = parts ? parts.map(unquote) : [key.slice(table.prefix.length)];
    const keyCells = table.key.map((_, position) => {
      const className = `cell name ${parts ? typeClass(parts[position]) : 'bad'}`;
      return el('a', { className, href: linkTo({ key }) }, formatName(texts[position] ?? ''));
    });
    // An empty last column takes the spare width.
    const cells = [...keyCells, ...columns.map(name => renderValue(fields.get(name))), ''];
    return { id: key, cells, className: key === selectedKey ? 'selected' : '' };
  }

  function render() {
    if (!page || !linkTo) return;
    const all = findColumns(table, page.rows);
    const columns = all.slice(0, COLUMNS_MAX);
    const orderOf = name => {
      const index = table.indexes.find(it => it.state === 'ready' && fieldPath(it.fields[0]) === name);
      return index && { index: index.name };
    };
    const isNumeric = name => page.rows.some(it => typeClass(it.fields.get(name) ?? '') === 'number');
    const headings = [
      ...table.key.map(({ name, type }, position) =>
        renderHeading(name, position === 0 && { index: null }, type.startsWith('integer')),
      ),
      ...columns.map(name => renderHeading(name, orderOf(name), isNumeric(name))),
      '',
    ];
    grid.show(page.rows.map(item => toRow(item, columns)), headings);
    update(
      summary,
      page.rows.length < page.count && `${formatNumber(page.rows.length)} of `,
      formatCount(page.count, 'row'),
      query.at && ` as of ${formatTime(query.at)}, revision ${page.revision}`,
      query.index && `. The index omits rows without ${formatName(orderColumns(table, query.index)[0])}`,
      all.length > COLUMNS_MAX && `. Showing ${COLUMNS_MAX} of ${all.length} fields`,
    );
    update(pages, pageLinks(query.after, page.next, after => linkTo({ after })));
  }

  poll(signal, async () => {
    // The past does not change, and reading it costs more.
    if (query.at && page) return;
    try {
      page = await readPage(table.prefix, query);
    } catch (error) {
      // The banner is for errors that the lookup has not caused.
      if (![400, 404, 410].includes(error.status)) throw error;
      grid.element.hidden = true;
      return update(problem, error.message);
    }
    grid.element.hidden = false;
    update(problem);
    render();
  });
  // The whole row opens it, unless the user is selecting text.
  grid.element.onclick = ({ target }) => {
    if (!target.closest('a') && getSelection().isCollapsed)
      target.closest('tbody tr')?.querySelector('a').click();
  };
  return {
    element: el('div', {}, problem, grid.element, row(summary, pages)),
    /** Returns the plain key of a row, if it is on the page. */
    describe(key) {
      const parts = page?.rows.find(item => item.key === key)?.parts;
      return parts && `${table.name} ${parts.map(unquote).join(', ')}`;
    },
    select(key, toLink) {
      [selectedKey, linkTo] = [key, toLink];
      render();
    },
  };
}
