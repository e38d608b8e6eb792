// The Backfills view: the backfills and row checks of each node, and the rows that fail them.

import { createTable, el, span } from './dom.js';
import { escapeInvisible, formatCount, formatName, formatNumber } from './format.js';
import { link } from './page.js';
import { readTables, renderKeyLink } from './plain-keys.js';

const STATE_CLASSES = { watching: 'good', failed: 'bad' };

const renderName = ({ backfill, index }) =>
  backfill ? formatName(backfill) : span('muted', index ? `index ${formatName(index)}` : 'row check');

function scanRow(scan) {
  const { backfill, index, table, node, state, rows_done: done, rows_failed: failed } = scan;
  const rows = done + scan.rows_remaining;
  const isScanning = state === 'scanning';
  const progress = [
    isScanning && `${formatNumber(done)} of `,
    rows > 0 && formatCount(rows, 'row'),
    isScanning && el('progress', { value: done / (rows || 1), ariaLabel: 'Pass' }),
  ];
  const cells = [
    renderName(scan),
    node,
    span(STATE_CLASSES[state] ?? 'warn', state),
    span(failed ? 'bad' : '', formatNumber(failed)),
    el('a', { href: link('keys', { prefix: table }) }, formatName(table)),
    progress,
    backfill && formatNumber(scan.rows_changed),
    backfill && formatNumber(scan.rows_unchanged),
  ];
  return { id: JSON.stringify([backfill, index, table, node]), cells };
}

/** Returns each failed row once, although every node reports it. */
function failureRows(scans, tables) {
  const rows = new Map();
  for (const scan of scans)
    for (const { key, error } of scan.failures ?? []) {
      const id = JSON.stringify([scan.backfill, scan.index, key]);
      const row = renderKeyLink(tables, key);
      const reason = el('div', { className: 'name' }, escapeInvisible(error));
      rows.set(id, { id, cells: [renderName(scan), [row, reason]] });
    }
  return [...rows.values()];
}

export function backfillsView() {
  const headings = ['Backfill', 'Node', 'State', 'Failed', 'Table', 'Pass', 'Changed', 'Left alone'];
  const scans = createTable('Backfills', headings, 'No backfills.');
  const failures = createTable('Failures', ['Backfill', 'Row'], 'No failed rows.');
  const hint = 'In the state failed, the node is not ready until its failed rows are corrected.';
  const runbook = link('runbook', { page: 'alerts', section: 'hearthbackfillfailing' });
  const remedy = ['These are the first ten of each backfill or check. ', el('a', { href: runbook }, 'What to do')];
  const failedRows = el('div', { hidden: true }, [
    el('h2', {}, 'Failed rows'),
    el('p', { className: 'muted' }, remedy),
    failures.element,
  ]);
  const parts = [el('h2', {}, 'Backfills'), el('p', { className: 'muted' }, hint), scans.element];
  let tables = [];
  readTables().then(items => (tables = items));
  return {
    element: el('div', {}, parts, failedRows),
    showCluster({ table_scans: tableScans = [] }) {
      const rows = failureRows(tableScans, tables);
      scans.show(tableScans.map(scanRow));
      failures.show(rows);
      failedRows.hidden = rows.length === 0;
    },
  };
}
