// The Members view: this node's readiness and traffic, and the cluster's members.

import { request } from './api.js';
import { renderChart } from './chart.js';
import { createTable, el, span, update } from './dom.js';
import { formatBytes, formatDuration, formatNumber } from './format.js';
import { samples } from './samples.js';

const stat = (value, name, className = '') =>
  el('div', {}, el('b', { className }, value), span('muted', name));

function renderCharts(members) {
  const lags = members.map(({ name }) => [name, sample => sample.lags.get(name)]);
  return [
    renderChart('Request rate', 'requests/s on this node', [
      ['all', sample => sample.requestRate],
      ['server errors', sample => sample.errorRate],
    ]),
    renderChart('Latency', 'ms on this node', [
      ['p50', sample => sample.p50Ms],
      ['p99', sample => sample.p99Ms],
    ]),
    renderChart('Replication lag', 'log entries', lags),
  ];
}

function memberRow(member) {
  const state = member.awaited ? 'not started' : member.state;
  const className = { unreachable: 'bad', leader: 'good' }[state] ?? '';
  const role = member.role === 'learner' && state !== 'learner' && ' (learner)';
  const cells = [
    el('b', {}, member.name),
    el('span', { className, title: member.error ?? '' }, state, role),
    formatNumber(member.lag),
    member.last_contact_ms !== null && `${formatDuration(member.last_contact_ms)} ago`,
    formatNumber(member.keys),
    formatBytes(member.disk_free_bytes),
    member.version,
    member.http,
  ];
  return { id: member.name, cells };
}

export function membersView() {
  const [readiness, stats] = [el('p'), el('div', { className: 'stats' })];
  const headings =
    ['Member', 'State', 'Lag', 'Last contact', 'Keys', 'Disk free', 'Version', 'Client address'];
  const table = createTable('Members', headings, 'No members.');
  const [charts, note] = [el('div', { className: 'charts' }), el('p', { className: 'warn' })];

  async function showCluster({ node, members, failures_left: tolerated }) {
    table.show(members.map(memberRow));
    const failure = await request('/readyz?verbose').then(() => null, error => error.message);
    const verdict = failure ? 'This node is not ready. ' : 'This node is ready.';
    update(readiness, el('b', { className: failure ? 'bad' : 'good' }, verdict), failure);
    const local = members.find(member => member.name === node);
    const failures = tolerated === 1 ? 'failure' : 'failures';
    update(
      stats,
      stat(tolerated, `voter ${failures} tolerated`, tolerated ? '' : 'warn'),
      stat(formatNumber(local?.keys), 'keys'),
      stat(formatBytes(local?.data_bytes), 'data'),
    );
    update(charts, renderCharts(members));
    const { error } = samples.at(-1);
    update(note, error && `Cannot read the request rate and latency: ${error.message}`);
  }

  // "Ready" must not stay on screen once the node has stopped responding.
  const clearCluster = () => update(readiness);
  const element = el('div', {}, readiness, stats, table.element, charts, note);
  return { element, showCluster, clearCluster };
}
