// One page of a table's rows, with a column for each part of the key and each field.

import { columnInfo, formatValue, listColumns, readColumn } from './columns.js';
import { createCsvDownload } from './csv.js';
import { createTable, el, pageLinks, row, span, update } from './dom.js';
import { formatCount, formatName, formatNumber, formatTime } from './format.js';
import { fieldPath, orderColumns } from './lookup.js';
import { poll, refreshNow } from './page.js';
import { readPage, scanPages } from './row-pages.js';
import { renderCell, typeClass, unquote } from './rows.js';

const PAGE_ROWS = 50;
const COLUMNS_MAX = 100;
/** Maximum number of requests for one page of filtered rows. */
const SCAN_PAGES_MAX = 50;
const NUMERIC_TYPES = ['integer', 'unsigned', 'float', 'decimal'];

function renderValue(table, fields, name) {
  const info = columnInfo(table, name);
  const { json, isDefault } = readColumn(table, fields, name);
  if (json === undefined) return renderCell();
  const cell = renderCell(formatValue(info, json));
  cell.className += ` ${typeClass(json)} ${NUMERIC_TYPES.includes(info.type) ? 'number' : ''}`;
  if (isDefault) Object.assign(cell, { className: `${cell.className} default`, title: 'The default: the row lacks this field' });
  return cell;
}

/** Returns the fields to show, without those that only repeat a part of the key. */
function findColumns(table, rows) {
  const names = new Set(listColumns(table, rows.map(({ fields }) => fields)));
  for (const [position, { name }] of table.key.entries()) {
    const repeats = ({ fields, parts }) => !fields.has(name) || fields.get(name) === parts[position];
    if (rows.every(repeats)) names.delete(name);
  }
  return [...names];
}

function describeScan({ rows, scanned, next }) {
  const found = `Found ${formatNumber(rows.length)} among ${formatCount(scanned, 'row')}`;
  return next === null ? found : [found, span('warn', '. The scan stopped there, and the next page continues it')];
}

/** Creates the grid for `query`. `select` sets the open row, and the function that builds links. */
export function createGrid(signal, table, query) {
  const grid = createTable('Rows', [], 'No matching rows.');
  const [summary, pages] = [span('muted'), span('pages')];
  const problem = el('p', { className: 'notice bad' });
  let page, selectedKey, linkTo;
  let isOutdated = true;

  /** A column that begins the key or a ready index has an `order`, as `{index}`. */
  function renderHeading(name, type, order, isNumeric) {
    const typeLabel = el('small', { className: 'muted' }, type);
    const className = `cell ${isNumeric ? 'number' : ''}`;
    const isSorted = name === orderColumns(table, query.index)[0];
    if (!isSorted && (!order || (order.index && query.at)))
      return el('div', { className }, formatName(name), typeLabel);
    const changes = isSorted
      ? { reverse: query.reverse ? null : true }
      : { ...order, reverse: null, equal: [], start: null, end: null };
    const arrow = isSorted ? (query.reverse ? ' ↓' : ' ↑') : '';
    return el('a', { className, href: linkTo({ ...changes, after: null }) }, formatName(name), arrow, typeLabel);
  }

  function toRow({ key, parts, fields }, columns) {
    // A key of another type is shown as it is stored.
    const texts = parts ? parts.map(unquote) : [key.slice(table.prefix.length)];
    const keyCells = table.key.map((_, position) => {
      const className = `cell name ${parts ? typeClass(parts[position]) : 'bad'}`;
      return el('a', { className, href: linkTo({ key }) }, formatName(texts[position] ?? ''));
    });
    // An empty last column takes the spare width.
    const cells = [...keyCells, ...columns.map(name => renderValue(table, fields, name)), ''];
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
    const isNumeric = name =>
      NUMERIC_TYPES.includes(columnInfo(table, name).type) ||
      page.rows.some(it => typeClass(it.fields.get(name) ?? '') === 'number');
    const headings = [
      ...table.key.map(({ name, type, column_type: columnType = type }, position) =>
        renderHeading(name, columnType, position === 0 && { index: null }, type.startsWith('integer')),
      ),
      ...columns.map(name => renderHeading(name, columnInfo(table, name).type, orderOf(name), isNumeric(name))),
      '',
    ];
    grid.show(page.rows.map(item => toRow(item, columns)), headings);
    update(
      summary,
      page.rows.length < page.count && `${formatNumber(page.rows.length)} of `,
      query.column === null ? formatCount(page.count, 'row') : describeScan(page),
      query.at && ` as of ${formatTime(query.at)}, revision ${page.revision}`,
      query.index && `. The index omits rows without ${formatName(orderColumns(table, query.index)[0])}`,
      all.length > COLUMNS_MAX && `. Showing ${COLUMNS_MAX} of ${all.length} fields`,
    );
    update(pages, pageLinks(query.after, page.next, after => linkTo({ after })));
  }

  poll(signal, async () => {
    // The past does not change, and a scan costs too much to repeat.
    if (!isOutdated && (query.at || query.column !== null)) return;
    const isEnough = ({ rows, pages }) => rows.length >= PAGE_ROWS || pages >= SCAN_PAGES_MAX;
    try {
      page = await (query.column === null
        ? readPage(table.prefix, { ...query, limit: PAGE_ROWS, count: true })
        : scanPages(signal, table.prefix, query, isEnough));
      isOutdated = false;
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
  const download = createCsvDownload(signal, table, query, rows => findColumns(table, rows));
  return {
    element: el('div', {}, problem, grid.element, row(summary, download, pages)),
    refresh() {
      isOutdated = true;
      refreshNow();
    },
    select(key, toLink) {
      [selectedKey, linkTo] = [key, toLink];
      render();
    },
  };
}
