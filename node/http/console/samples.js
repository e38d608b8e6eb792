// Samples the members' traffic and lag. Nodes keep no history of their metrics, so the samples
// start when the page loads.

import { encodeQuery, request } from './api.js';

/** Short, because the cluster's last known state stays on screen until a request has failed. */
export const STATUS_TIMEOUT_MS = 5000;
const HISTORY_MS = 5 * 60_000;
/** Samples are further apart than this if the tab was hidden or the server did not respond. */
export const GAP_MS = 15_000;
const METRIC = /^hearth_http_(requests_total|request_duration_seconds_bucket)\{(.*)\} (\S+)/;
/** Routes that measure the node instead of using it. */
const MONITORING_ROUTE = /route="\/(metrics|readyz|livez|leader|v1\/cluster|v1\/logs)"/;
/** etcd calls that wait for another client, so their duration is not the node's latency. */
const WAITING_ROUTE = /route="(Lock|Campaign)"/;

/** The four endpoints of hearthd, and the labels of their requests. */
export const ENDPOINTS = {
  '/cpu': /method="GET".*route="\/cpu"/,
  '/local_program': /method="(GET|POST)".*route="\/local_program"/,
  'PUT /age': /method="PUT".*route="\/age"/,
  'GET /age/NAME': /method="GET".*route="\/age\/\{\*?name\}"/,
};
const GAUGES = {
  running: /^hearth_local_program_running\S* (\S+)/m,
  queued: /^hearth_local_program_waiting\S* (\S+)/m,
  sums: /^hearth_compute_pool_ready\S*endpoint="cpu"\S* (\S+)/m,
  statuses: /^hearth_compute_pool_ready\S*endpoint="local_program"\S* (\S+)/m,
  storeQueued: /^hearth_http_waiting\S* (\S+)/m,
};

const mapValues = (object, change) =>
  Object.fromEntries(Object.entries(object).map(([key, value]) => [key, change(value, key)]));

/** Sums one node's request counters. Rates and quantiles are computed from two such samples. */
function parseMetrics(text) {
  const atMs = performance.now();
  const createSums = () => ({ atMs, requests: 0, errors: 0, refusals: 0, buckets: new Map() });
  const all = { ...createSums(), endpoints: mapValues(ENDPOINTS, createSums) };
  all.startedAt = /^process_start_time_seconds\S* (\S+)/m.exec(text)?.[1];
  all.gauges = mapValues(GAUGES, gauge => gauge.exec(text)?.slice(1).map(Number)[0]);
  for (const line of text.split('\n')) {
    const [, name, labels, value] = METRIC.exec(line) ?? [];
    if (!name || MONITORING_ROUTE.test(labels)) continue;
    const endpoint = Object.keys(ENDPOINTS).find(key => ENDPOINTS[key].test(labels));
    for (const sums of endpoint ? [all, all.endpoints[endpoint]] : [all]) {
      if (name === 'requests_total') {
        sums.requests += Number(value);
        if (labels.includes('status="5')) sums.errors += Number(value);
        if (labels.includes('status="429"')) sums.refusals += Number(value);
      } else if (!WAITING_ROUTE.test(labels)) {
        const bound = Number(/\ble="([^"]+)"/.exec(labels)[1].replace('+Inf', 'Infinity'));
        sums.buckets.set(bound, (sums.buckets.get(bound) ?? 0) + Number(value));
      }
    }
  }
  return all;
}

/** Interpolates within a bucket, like Prometheus. Returns null if there were no requests. */
function quantileMs(buckets, fraction) {
  const counts = [...buckets].sort((a, b) => a[0] - b[0]);
  const rank = counts.at(-1)?.[1] * fraction;
  if (!(rank > 0)) return null;
  const index = counts.findIndex(([, count]) => count >= rank);
  const [[lower, below], [upper, count]] = [counts[index - 1] ?? [0, 0], counts[index]];
  const width = upper === Infinity ? 0 : upper - lower;
  return 1000 * (lower + (width * (rank - below)) / (count - below));
}

/** Returns whether two samples are recent and from one process. Counters restart with a node. */
const areComparable = (previous, current) =>
  previous &&
  current &&
  current.startedAt === previous.startedAt &&
  current.requests >= previous.requests &&
  current.atMs - previous.atMs <= GAP_MS;

/** Sums the traffic of the members, given a pair of comparable samples for each, or that of one endpoint. */
function measureTraffic(pairs, endpoint) {
  if (pairs.length === 0) return {};
  const buckets = new Map();
  let [requestRate, errorRate, refusalRate] = [0, 0, 0];
  for (const pair of pairs) {
    const [previous, current] = pair.map(sums => (endpoint ? sums.endpoints[endpoint] : sums));
    const seconds = (current.atMs - previous.atMs) / 1000;
    requestRate += (current.requests - previous.requests) / seconds;
    errorRate += (current.errors - previous.errors) / seconds;
    refusalRate += (current.refusals - previous.refusals) / seconds;
    for (const [bound, count] of current.buckets)
      buckets.set(bound, (buckets.get(bound) ?? 0) + count - (previous.buckets.get(bound) ?? 0));
  }
  const [p50Ms, p99Ms] = [0.5, 0.99].map(fraction => quantileMs(buckets, fraction));
  return { requestRate, errorRate, refusalRate, p50Ms, p99Ms };
}

/** The samples of the last minutes, oldest first. */
export const samples = [];
/** The latest counters, by member name. */
let counters = new Map();

/** Returns the members that have joined, and then the compute-only nodes, which have no `role`. */
export const listNodes = ({ removed, members, compute_nodes: computeNodes = [] }) =>
  removed ? [] : [...members.filter(member => !member.awaited), ...computeNodes];

/** Measures one node's traffic since the oldest sample that is comparable to the latest. */
export function measureRecent(node, endpoint) {
  const own = samples.map(sample => sample.counters.get(node));
  const current = own.pop();
  const previous = own.find(sums => areComparable(sums, current));
  return measureTraffic(previous ? [[previous, current]] : [], endpoint);
}

/** Adds a sample, given the response to `GET /v1/cluster`. */
export async function takeSample(cluster) {
  const members = listNodes(cluster);
  const [previous, current] = [counters, new Map()];
  let error;
  async function read({ name }) {
    const path = `/metrics${encodeQuery({ node: name })}`;
    try {
      current.set(name, parseMetrics((await request(path, { timeoutMs: STATUS_TIMEOUT_MS })).text));
    } catch (caught) {
      // The member may have just failed, or the metrics may be served only on the admin address.
      error = caught;
    }
  }
  await Promise.all(members.filter(member => member.state !== 'unreachable').map(read));
  counters = current;
  const [pairs, missing] = [[], []];
  for (const { name } of members) {
    const pair = [previous.get(name), current.get(name)];
    if (areComparable(...pair)) pairs.push(pair);
    else missing.push(name);
  }
  const atMs = performance.now();
  const lags = new Map(members.filter(member => member.role).map(({ name, lag }) => [name, lag]));
  const endpoints = mapValues(ENDPOINTS, (_, endpoint) => measureTraffic(pairs, endpoint));
  samples.push({ atMs, lags, missing, error, counters, endpoints, ...measureTraffic(pairs) });
  while (samples[0].atMs < atMs - HISTORY_MS) samples.shift();
}
