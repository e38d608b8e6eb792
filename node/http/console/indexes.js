// The Indexes view: each index with its state and the progress of its build, and the search indexes of each node.

import { getJson } from './api.js';
import { createTable, el, span } from './dom.js';
import { escapeInvisible, formatBytes, formatCount, formatName, formatNumber } from './format.js';
import { poll } from './page.js';

const STATE_CLASSES = { ready: 'good', building: 'warn', failed: 'bad' };

function describeReplacement({ rows_done: done, failure }) {
  if (!failure) return `. Its replacement, which ignores the case of every letter, has read ${formatNumber(done)}`;
  return `. It ignores only the case of A to Z, because its replacement has failed: ${escapeInvisible(failure)}`;
}

function indexRow({ name, state, rows, rows_done: done, entries, failure, replacement }) {
  const isBuilding = state === 'building';
  const progress = [
    isBuilding && `${formatNumber(done)} of `,
    failure ? escapeInvisible(failure) : formatCount(rows, 'row'),
    Boolean(replacement) && describeReplacement(replacement),
    isBuilding && el('progress', { value: done / (rows || 1), ariaLabel: 'Build' }),
  ];
  const status = span(STATE_CLASSES[state] ?? '', state);
  const cells = [span('name', formatName(name)), status, formatNumber(entries), progress];
  return { id: name, cells };
}

function searchRow(index) {
  const { name, node, state, error } = index;
  const cells = [
    span('name', formatName(name)),
    node,
    [span(STATE_CLASSES[state] ?? '', state), error && el('div', {}, escapeInvisible(error))],
    formatNumber(index.lag_revisions),
    formatNumber(index.rows),
    span(index.skipped_rows > 0 ? 'warn' : '', formatNumber(index.skipped_rows)),
    formatBytes(index.disk_bytes),
  ];
  return { id: `${node} ${name}`, cells };
}

export function indexesView(signal) {
  const table = createTable('Indexes', ['Index', 'State', 'Entries', 'Progress'], 'No indexes.');
  poll(signal, async () => table.show((await getJson('/v1/indexes')).items.map(indexRow)));
  const hint = 'Only a ready index serves queries and enforces uniqueness.';
  const parts = [el('h2', {}, 'Indexes'), el('p', { className: 'muted' }, hint), table.element];

  const headings = ['Search index', 'Node', 'State', 'Lag', 'Rows', 'Skipped', 'Size'];
  const searches = createTable('Searches', headings, 'No search indexes.');
  const searchHint =
    'Each node derives its own. The lag counts revisions. A row is skipped if it is not JSON, or has no scope.';
  parts.push(el('h2', {}, 'Search indexes'), el('p', { className: 'muted' }, searchHint), searches.element);
  return {
    element: el('div', {}, parts),
    showCluster: ({ search_indexes: indexes = [] }) => searches.show(indexes.map(searchRow)),
  };
}
