// The Indexes view: each index with its state and the progress of its build.

import { getJson } from './api.js';
import { createTable, el, span } from './dom.js';
import { escapeInvisible, formatCount, formatName, formatNumber } from './format.js';
import { poll } from './page.js';

const STATE_CLASSES = { ready: 'good', building: 'warn', failed: 'bad' };

function indexRow({ name, state, rows, rows_done: done, entries, failure }) {
  const isBuilding = state === 'building';
  const progress = [
    isBuilding && `${formatNumber(done)} of `,
    failure ? escapeInvisible(failure) : formatCount(rows, 'row'),
    isBuilding && el('progress', { value: done / (rows || 1), ariaLabel: 'Build' }),
  ];
  const status = span(STATE_CLASSES[state] ?? '', state);
  const cells = [span('name', formatName(name)), status, formatNumber(entries), progress];
  return { id: name, cells };
}

export function indexesView(signal) {
  const table = createTable('Indexes', ['Index', 'State', 'Entries', 'Progress'], 'No indexes.');
  poll(signal, async () => table.show((await getJson('/v1/indexes')).items.map(indexRow)));
  const hint = 'Only a ready index serves queries and enforces uniqueness.';
  const parts = [el('h2', {}, 'Indexes'), el('p', { className: 'muted' }, hint), table.element];
  return { element: el('div', {}, parts) };
}
