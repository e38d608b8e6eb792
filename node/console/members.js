// The Members view: this node's readiness and traffic, and the cluster's members.

import { request } from './api.js';
import { createTable, el, span, update } from './dom.js';
import { formatBytes, formatDuration, formatNumber } from './format.js';

const METRIC = /^hearth_http_(requests_total|request_duration_seconds_bucket)\{(.*)\} (\S+)/;
/** Routes that measure the node instead of using it. */
const MONITORING_ROUTE = /route="\/(metrics|readyz|livez|v1\/cluster)"/;
/** etcd calls that wait for another client, so their duration is not the node's latency. */
const WAITING_ROUTE = /route="(Lock|Campaign)"/;

/** Sums this node's request counters. Rates and quantiles are computed from two such samples. */
function parseMetrics(text) {
  const sums = { atMs: performance.now(), requests: 0, errors: 0, buckets: new Map() };
  for (const line of text.split('\n')) {
    const [, name, labels, value] = METRIC.exec(line) ?? [];
    if (!name || MONITORING_ROUTE.test(labels)) continue;
    if (name === 'requests_total') {
      sums.requests += Number(value);
      if (labels.includes('status="5')) sums.errors += Number(value);
    } else if (!WAITING_ROUTE.test(labels)) {
      const bound = Number(/\ble="([^"]+)"/.exec(labels)[1].replace('+Inf', 'Infinity'));
      sums.buckets.set(bound, (sums.buckets.get(bound) ?? 0) + Number(value));
    }
  }
  return sums;
}

function formatQuantile(previous, current, fraction) {
  const counts = [...current.buckets]
    .map(([bound, count]) => [bound, count - (previous.buckets.get(bound) ?? 0)])
    .sort((a, b) => a[0] - b[0]);
  const total = counts.at(-1)?.[1];
  if (!total) return '–';
  const [bound] = counts.find(([, count]) => count >= total * fraction);
  if (bound === Infinity) return 'off the scale';
  return `≤ ${(bound * 1000).toLocaleString('en', { maximumSignificantDigits: 2 })} ms`;
}

const stat = (value, name, className = '') =>
  el('div', {}, el('b', { className }, value), span('muted', name));

function trafficStats(previous, current) {
  // The counters restart with the node.
  if (!previous || !current || current.requests < previous.requests) return [];
  const rate = ((current.requests - previous.requests) * 1000) / (current.atMs - previous.atMs);
  const errors = current.errors - previous.errors;
  return [
    stat(formatNumber(Math.round(rate)), 'requests/s on this node'),
    stat(formatQuantile(previous, current, 0.5), 'p50 latency'),
    stat(formatQuantile(previous, current, 0.99), 'p99 latency'),
    errors > 0 && stat(formatNumber(errors), 'recent errors', 'bad'),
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
  let previous = null;

  async function showCluster({ node, members, failures_left: tolerated }) {
    table.show(members.map(memberRow));
    const failure = await request('/readyz?verbose').then(() => null, error => error.message);
    const verdict = failure ? 'This node is not ready. ' : 'This node is ready.';
    update(readiness, el('b', { className: failure ? 'bad' : 'good' }, verdict), failure);
    // The metrics may be served only on the admin address.
    const current = await request('/metrics').then(({ text }) => parseMetrics(text), () => null);
    const local = members.find(member => member.name === node);
    const failures = tolerated === 1 ? 'failure' : 'failures';
    update(
      stats,
      stat(tolerated, `voter ${failures} tolerated`, tolerated ? '' : 'warn'),
      stat(formatNumber(local?.keys), 'keys'),
      stat(formatBytes(local?.data_bytes), 'data'),
      trafficStats(previous, current),
    );
    previous = current;
  }

  // "Ready" must not stay on screen once the node has stopped responding.
  const clearCluster = () => update(readiness);
  return { element: el('div', {}, readiness, stats, table.element), showCluster, clearCluster };
}
