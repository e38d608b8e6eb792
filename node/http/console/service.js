// The Service view: the traffic of the four endpoints by node, their queues and pools, and the latest
// failed requests. An application lacks those endpoints, and shows all of its requests instead.

import { renderChart } from './chart.js';
import { createTable, el, span, update } from './dom.js';
import { escapeInvisible, formatAge, formatCount, formatName, formatNumber, formatTime } from './format.js';
import { link } from './page.js';
import { ENDPOINTS, listNodes, measureRecent, samples } from './samples.js';

const TRAFFIC_HEADINGS = ['Endpoint', 'Node', 'Requests/s', 'Errors/s', 'Refused/s', 'p50 (ms)', 'p99 (ms)'];
const NODE_HEADINGS = ['Node', 'Role', 'Client address'];
const COMPUTE_HEADINGS = ['Program', 'Running', 'Queued', 'Sums in pool', 'Statuses in pool'];
const FAILURE_HEADINGS = ['Latest', 'Node', 'Route', 'Status', 'Last minute', 'Cause', 'Request ID'];
/** Maximum number of rows in the table of failures. */
const FAILURES_MAX = 30;

/** @typedef {{route: string, status: number, code?: string, last_minute: number, time: string,
 *   request_id?: string, error?: string, node: string}} Failure */

/** @param {number | null | undefined} value */
const formatValue = value => value?.toLocaleString('en', { maximumSignificantDigits: 3 }) ?? '–';

/**
 * @param {object} cluster The response to `GET /v1/cluster`.
 * @returns {Failure[]} The failures of all nodes, the latest first.
 */
const listFailures = cluster =>
  listNodes(cluster)
    .flatMap(({ name, service }) => (service?.failures ?? []).map(failure => ({ ...failure, node: name })))
    .sort((a, b) => b.time.localeCompare(a.time));

/**
 * @param {object} cluster
 * @returns {string[]} The faults of the service, as clauses of a verdict.
 */
export function listServiceFaults(cluster) {
  const lacking = listNodes(cluster).filter(node => node.service?.program_error);
  const count = listFailures(cluster).reduce((sum, failure) => sum + failure.last_minute, 0);
  return [
    ...lacking.map(node => `${node.name} lacks the local program`),
    ...(count > 0 ? [`${formatCount(count, 'request')} failed in the last minute`] : []),
  ];
}

/** @param {object} cluster */
function renderVerdict(cluster) {
  const faults = new Intl.ListFormat('en-GB').format(listServiceFaults(cluster));
  const nodes = listNodes(cluster);
  const silent = nodes.filter(node => !node.service).map(node => node.name);
  const className = faults ? 'bad' : silent.length > 0 ? 'warn' : 'good';
  const sentence = el('b', {}, `${faults || 'No request failed in the last minute'}.`);
  const caveat =
    silent.length > 0 && ` No report from ${silent.join(', ')}: unreachable, or of an older release.`;
  const reasons = nodes.filter(node => node.service?.program_error).map(({ name, service }) =>
    el('p', { className: 'notice warn' }, el('b', {}, `${name}: `), escapeInvisible(service.program_error), '.'));
  return [el('p', { className: `verdict ${className}` }, sentence, caveat), ...reasons];
}

/** @param {Failure} failure */
function failureRow({ time, node, route, status, code, last_minute: count, error, request_id: id }) {
  const cells = [
    el('time', { title: formatTime(time) }, `${formatAge(time)} ago`),
    node,
    span('name', route),
    [status, code].filter(Boolean).join(' '),
    span(count > 0 ? 'bad' : 'muted', formatNumber(count)),
    error === undefined ? span('muted', 'Requires the admin role') : escapeInvisible(error),
    id && el('a', { className: 'name', href: link('logs', { request_id: id }), title: id }, id),
  ];
  return { id: JSON.stringify([node, route, status, code]), cells };
}

/**
 * @param {string | undefined} endpoint A key of `ENDPOINTS`, or undefined for all requests.
 * @param {string} node
 * @param {boolean} isFirst Whether the row begins the group of its endpoint.
 */
function trafficRow(endpoint, node, isFirst) {
  const { requestRate, errorRate, refusalRate, p50Ms, p99Ms } = measureRecent(node, endpoint);
  const cells = [
    isFirst && el('b', {}, endpoint ?? 'All requests'),
    node,
    formatValue(requestRate),
    span(errorRate > 0 ? 'bad' : '', formatValue(errorRate)),
    span(refusalRate > 0 ? 'warn' : '', formatValue(refusalRate)),
    formatValue(p50Ms),
    formatValue(p99Ms),
  ];
  return { id: `${endpoint} ${node}`, cells, className: isFirst ? 'first' : '' };
}

/**
 * @param {{name: string, http?: string, role?: string, state?: string, service?: object}} node
 * @param {boolean} hasEndpoints
 */
function nodeRow({ name, http, role, state, service }, hasEndpoints) {
  const gauges = samples.at(-1)?.counters.get(name)?.gauges ?? {};
  const queue = length => span(length > 0 ? 'warn' : '', formatNumber(length) || '–');
  const program = service?.program
    ? span(service.program_error ? 'name bad' : 'name', formatName(service.program), service.program_error && ' (not run)')
    : span('muted', 'unknown');
  const counts = [gauges.running, gauges.queued, gauges.sums, gauges.statuses];
  const compute = counts.map((count, index) => (index === 1 ? queue(count) : formatNumber(count) || '–'));
  const cells = [
    el('b', {}, name),
    [role ?? 'compute-only', state === 'unreachable' && span('bad', ' (unreachable)')],
    http,
    ...(hasEndpoints ? [program, ...compute] : []),
    role ? queue(gauges.storeQueued) : '–',
  ];
  return { id: name, cells };
}

/** @param {(string | undefined)[]} endpoints */
function renderCharts(endpoints) {
  const series = field =>
    endpoints.map(name => [name ?? 'all', sample => (name ? sample.endpoints[name] : sample)[field]]);
  return [
    renderChart('Request rate', 'requests/s', series('requestRate')),
    renderChart('Server errors', 'requests/s', series('errorRate')),
    renderChart('Latency', 'ms, p99', series('p99Ms')),
  ];
}

export function serviceView() {
  const verdict = el('div', {}, 'Loading…');
  const charts = el('div', { className: 'charts' });
  const note = el('p', { className: 'muted' });
  const failures = createTable('Failures', FAILURE_HEADINGS, 'No request has failed since the nodes started.');
  const traffic = createTable('Traffic', TRAFFIC_HEADINGS, 'No nodes.');
  const nodeTable = createTable('Nodes', NODE_HEADINGS, 'No nodes.');
  let nodes = [];

  function showCluster(cluster) {
    nodes = listNodes(cluster);
    if (cluster.removed) return update(verdict, el('p', { className: 'verdict bad' }, `${cluster.node} was removed.`));
    update(verdict, renderVerdict(cluster));
    failures.show(listFailures(cluster).slice(0, FAILURES_MAX).map(failureRow));
  }

  function showSamples() {
    const latest = samples.at(-1);
    // A node of release 0.8.0 reports no program, but has its metrics.
    const hasEndpoints = nodes.some(
      ({ name, service }) => service?.program || latest.counters.get(name)?.gauges.running !== undefined,
    );
    const endpoints = hasEndpoints ? Object.keys(ENDPOINTS) : [undefined];
    const serving = endpoint => nodes.filter(node => node.role || !endpoint?.includes('/age'));
    traffic.show(endpoints.flatMap(endpoint =>
      serving(endpoint).map((node, index) => trafficRow(endpoint, node.name, index === 0))));
    const headings = [...NODE_HEADINGS, ...(hasEndpoints ? COMPUTE_HEADINGS : []), 'Queued for the store'];
    nodeTable.show(nodes.map(node => nodeRow(node, hasEndpoints)), headings);
    update(charts, renderCharts(endpoints));
    const explanation = 'Over the last 15 seconds at most. Errors have a 5xx status, and refusals 429.';
    update(note, latest.error ? span('warn', `Cannot read some metrics: ${latest.error.message}`) : explanation);
  }

  const clearCluster = () => update(verdict, el('p', { className: 'verdict bad' }, el('b', {}, 'The state of the service is unknown.')));
  const element = el(
    'div', {}, verdict, charts,
    el('h2', {}, 'Latest failures'), failures.element,
    el('h2', {}, 'Nodes'), nodeTable.element,
    el('h2', {}, 'Traffic by node'), note, traffic.element,
  );
  return { element, showCluster, showSamples, clearCluster };
}
