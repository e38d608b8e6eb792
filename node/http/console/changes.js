// The Changes view: the numbers of changes over time, and the latest transactions, or those of a
// chosen period.
//
// Parameters: `prefix` selects the keys, and `hours` how far back the chart reaches. `first` and `last`
// are the revisions of the chosen period.

import { getJson } from './api.js';
import { button, createTable, el, field, row, span, update } from './dom.js';
import { escapeInvisible, formatCount, formatName, formatNumber, formatTime, quoteForShell } from './format.js';
import { childController, link } from './page.js';
import { readTables, renderKeyLink } from './plain-keys.js';
import { parseRow } from './rows.js';

const MINUTE_MS = 60_000;
const BARS = 60;
const HOURS = { 1: 'Last hour', 6: 'Last 6 hours', 24: 'Last day', 168: 'Last week' };
/** Number of `.series-N` classes in the style sheet. The last one is for all further tables. */
const COLOURS = 5;
const PAGE_CHANGES = 100;
const LATEST_TRANSACTIONS = 25;
const PREVIEW_CHARS_MAX = 60;

const changesOf = count => count.created + count.updated + count.deleted;
const tableName = table => (table ? formatName(table) : 'other keys');

/** Returns the counts of the last `hours`, or of as many as the history has, and the cluster's time. */
async function readCounts(prefix, hours, signal) {
  const probe = { prefix, end: `${prefix}\x01` };
  const endMs = Date.parse((await getJson('/v1/history', probe)).time) || Date.now();
  const at = new Date(endMs - hours * 60 * MINUTE_MS).toISOString();
  const start = await getJson('/v1/kv', { ...probe, at }).catch(error => {
    if (error.problem?.code !== 'compacted') throw error;
  });
  const counts = [];
  let page = { next: start?.revision };
  do {
    page = await getJson('/v1/changes/summary', { prefix, after: page.next, until: page.revision });
    counts.push(...page.items);
  } while (page.next && !signal.aborted);
  return { counts, endMs };
}

/** Adds up `counts` in bars of whole minutes, the last of which includes `endMs`. */
function toBars(counts, hours, endMs) {
  const widthMs = hours * MINUTE_MS;
  const startMs = (Math.floor(endMs / widthMs) - BARS + 1) * widthMs;
  const bars = Array.from({ length: BARS }, (_, i) => ({ startMs: startMs + i * widthMs, counts: [] }));
  for (const count of counts) {
    const index = Math.floor((Date.parse(count.minute) - startMs) / widthMs);
    bars[Math.min(index, BARS - 1)]?.counts.push(count);
  }
  for (const bar of bars) {
    bar.changes = bar.counts.reduce((sum, count) => sum + changesOf(count), 0);
    bar.first = bar.counts.reduce((first, count) => Math.min(first, count.first_revision), Infinity);
    bar.last = bar.counts.reduce((last, count) => Math.max(last, count.last_revision), 0);
  }
  return bars;
}

/** Returns the tables and their numbers of changes, the largest first. */
function byTable(counts) {
  const totals = new Map();
  for (const count of counts) totals.set(count.table, (totals.get(count.table) ?? 0) + changesOf(count));
  return [...totals].sort(([, a], [, b]) => b - a);
}

function renderChart(bars, place, choose) {
  const tables = byTable(bars.flatMap(bar => bar.counts));
  const ranks = new Map(tables.map(([table], rank) => [table, Math.min(rank, COLOURS - 1)]));
  const max = Math.max(1, ...bars.map(bar => bar.changes));
  const renderBar = bar => {
    const heights = Array(COLOURS).fill(0);
    for (const count of bar.counts) heights[ranks.get(count.table)] += changesOf(count);
    const parts = heights.map((height, rank) => {
      const part = span(`series-${rank}`);
      part.style.height = height ? `max(2px, ${(100 * height) / max}%)` : 0;
      return part;
    });
    const title = `${formatTime(bar.startMs)}: ${formatCount(bar.changes, 'change')}`;
    const ariaPressed = bar.changes > 0 && bar.first <= place.last && bar.last >= place.first;
    const properties = { type: 'button', title, ariaLabel: title, ariaPressed, disabled: !bar.changes };
    return el('button', { ...properties, onclick: event => choose(bar, event.shiftKey) }, parts);
  };
  const names = tables.slice(0, COLOURS).map(([table, changes], rank) => {
    if (rank < COLOURS - 1 || tables.length === COLOURS)
      return span(`series-${rank}`, `${tableName(table)} `, el('b', {}, formatNumber(changes)));
    return span(`series-${rank}`, `${tables.length - rank} more`);
  });
  const axis = (name, labels) => span(`${name} muted`, labels.map(label => span('', label)));
  const unit = place.hours === 1 ? 'per minute' : `per ${place.hours} minutes`;
  return el(
    'figure',
    {},
    el('figcaption', {}, el('b', {}, 'Changes'), ' ', span('muted', unit), span('legend', names)),
    axis('y-axis', [formatNumber(max), '0']),
    el('div', { className: 'bars' }, bars.map(renderBar)),
    axis('x-axis', [formatTime(bars[0].startMs), 'now']),
  );
}

function preview(text) {
  const shown = escapeInvisible(text.slice(0, PREVIEW_CHARS_MAX));
  return text.length > PREVIEW_CHARS_MAX ? `${shown}…` : shown;
}

/** Describes the fields that differ, or else both values. */
function describe({ before, after }) {
  const texts = [before, after].filter(Boolean).map(version => version.text ?? '(binary)');
  const [old, next] = texts.map(text => parseRow(text));
  if (!old.size || !next?.size) return texts.map(preview).join(' → ');
  const names = [...new Set([...old.keys(), ...next.keys()])];
  const changed = names.filter(name => old.get(name) !== next.get(name));
  const values = name => [old, next].map(fields => preview(fields.get(name) ?? '(none)')).join(' → ');
  return changed.map(name => `${preview(name)}: ${values(name)}`).join(', ') || '(the same fields)';
}

function toRows({ revision, time, changes, other_changes: others, reverts }, tables) {
  const rows = changes.map((change, i) => {
    const { key, event, before, after } = change;
    const verb = !before ? 'create' : after ? 'update' : event;
    return [i === 0 && formatTime(time), verb, renderKeyLink(tables, key), describe(change)];
  });
  if (reverts) rows.push([false, 'revert', '', `of ${formatCount(reverts.length, 'transaction')}`]);
  if (others > 0) rows.push([false, '', '', span('muted', `and ${formatCount(others, 'other key')}`)]);
  return rows.map((cells, i) => ({ id: `${revision}.${i}`, cells: [`${revision}`, ...cells] }));
}

/** Returns the revisions of the last few transactions that `counts` cover. */
function findLatest(counts) {
  const newestFirst = counts.toSorted((a, b) => b.last_revision - a.last_revision);
  const last = newestFirst[0].last_revision;
  let [first, missing] = [last, LATEST_TRANSACTIONS];
  for (const count of newestFirst) {
    const isLast = count.transactions >= missing;
    first = Math.min(first, isLast ? Math.max(count.first_revision, count.last_revision - missing + 1) : count.first_revision);
    missing -= count.transactions;
    if (isLast) break;
  }
  return { first, last };
}

/** Lists the transactions of these revisions, oldest first. */
function renderTransactions({ prefix, first, last }) {
  const table = createTable('Transactions', ['Revision', 'Time', 'Event', 'Key', 'Change'], 'None.');
  const footer = el('p');
  const tables = readTables();
  async function showPage(after) {
    try {
      let page = { items: [], next: after };
      while (page.next && page.items.length === 0)
        page = await getJson('/v1/changes', { prefix, after: page.next, until: last, limit: PAGE_CHANGES });
      const known = await tables;
      await table.show(page.items.flatMap(item => toRows(item, known)));
      footer.replaceChildren(page.next ? button('Later changes', () => showPage(page.next)) : '');
    } catch (error) {
      update(footer, span('bad', `Cannot read the changes: ${error.message}`));
    }
  }
  showPage(`${first - 1}`);
  return [table.element, footer];
}

function renderLatest(prefix, counts) {
  if (counts.length === 0) return [el('p', { className: 'muted' }, 'Nothing has changed in this period.')];
  const hint = 'Select a bar to list its transactions, and to undo them. With Shift, select a longer period.';
  const list = renderTransactions({ prefix, ...findLatest(counts) });
  return [el('h3', {}, 'Latest transactions'), el('p', { className: 'muted' }, hint), ...list];
}

function renderPeriod({ prefix, first, last }) {
  const command = `hearth kv revert --to ${first - 1} --until ${last} -- ${quoteForShell(prefix)}`;
  const undo = el('p', {}, 'To undo these transactions, run ', el('code', {}, command));
  return [el('h3', {}, `Revisions ${first} to ${last}`), undo, ...renderTransactions({ prefix, first, last })];
}

export function changesView(signal) {
  const prefix = el('input', { name: 'prefix', placeholder: 'All keys' });
  const options = Object.entries(HOURS).map(([value, text]) => el('option', { value }, text));
  const hours = el('select', { name: 'hours' }, options);
  const [chart, period] = [el('div'), el('div', { className: 'period' })];
  let place, bars, controller;

  const go = changes => (location.hash = link('changes', { ...place, ...changes }));
  function choose({ first, last }, isExtended) {
    if (!isExtended || !place.last) return go({ first, last });
    go({ first: Math.min(first, place.first), last: Math.max(last, place.last) });
  }
  function showChart() {
    const focused = [...chart.querySelectorAll('button')].indexOf(document.activeElement);
    chart.replaceChildren(renderChart(bars, place, choose));
    chart.querySelectorAll('button')[focused]?.focus();
  }

  const isPeriodChosen = () => place.first && place.last;
  function showList() {
    if (isPeriodChosen()) period.replaceChildren(...renderPeriod(place));
    else period.replaceChildren(...(bars ? renderLatest(place.prefix, bars.flatMap(bar => bar.counts)) : []));
  }

  async function load() {
    controller?.abort();
    const own = (controller = childController(signal));
    bars = null;
    update(chart, el('p', { className: 'muted' }, 'Loading…'));
    try {
      const { counts, endMs } = await readCounts(place.prefix, place.hours, own.signal);
      if (own.signal.aborted) return;
      bars = toBars(counts, place.hours, endMs);
      showChart();
      if (!isPeriodChosen()) showList();
    } catch (error) {
      if (!own.signal.aborted) update(chart, span('bad', `Cannot count the changes: ${error.message}`));
    }
  }

  function navigate(parameters) {
    const previous = place;
    const [first, last] = ['first', 'last'].map(name => Number(parameters.get(name)) || null);
    const length = Object.hasOwn(HOURS, parameters.get('hours')) ? parameters.get('hours') : 1;
    place = { prefix: parameters.get('prefix') ?? '', hours: Number(length), first, last };
    [prefix.value, hours.value] = [place.prefix, place.hours];
    if (place.prefix !== previous?.prefix || place.hours !== previous.hours) load();
    else if (bars) showChart();
    showList();
  }

  function onsubmit(event) {
    event.preventDefault();
    if (prefix.value === place.prefix && Number(hours.value) === place.hours) return load();
    go({ prefix: prefix.value, hours: hours.value, first: null, last: null });
  }
  const controls = row(field('Prefix', prefix), field('Period', hours), el('button', {}, 'Show'));
  const parts = [el('h2', {}, 'Changes'), el('form', { onsubmit }, controls), chart, period];
  return { element: el('div', {}, parts), navigate };
}
