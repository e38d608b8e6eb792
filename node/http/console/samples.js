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
const MONITORING_ROUTE = /route="\/(metrics|readyz|livez|v1\/cluster|v1\/logs)"/;
/** etcd calls that wait for another client, so their duration is not the node's latency. */
const WAITING_ROUTE = /route="(Lock|Campaign)"/;

/** Sums one member's request counters. Rates and quantiles are computed from two such samples. */
function parseMetrics(text) {
  const sums = { atMs: performance.now(), requests: 0, errors: 0, buckets: new Map() };
  sums.startedAt = /^process_start_time_seconds\S* (\S+)/m.exec(text)?.[1];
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

/** Sums the traffic of the members, given a pair of comparable samples for each. */
function measureTraffic(pairs) {
  if (pairs.length === 0) return {};
  const buckets = new Map();
  let [requestRate, errorRate] = [0, 0];
  for (const [previous, current] of pairs) {
    const seconds = (current.atMs - previous.atMs) / 1000;
    requestRate += (current.requests - previous.requests) / seconds;
    errorRate += (current.errors - previous.errors) / seconds;
    for (const [bound, count] of current.buckets)
      buckets.set(bound, (buckets.get(bound) ?? 0) + count - (previous.buckets.get(bound) ?? 0));
  }
  const [p50Ms, p99Ms] = [0.5, 0.99].map(fraction => quantileMs(buckets, fraction));
  return { requestRate, errorRate, p50Ms, p99Ms };
}

/** The samples of the last minutes, oldest first. */
export const samples = [];
/** The latest counters, by member name. */
let counters = new Map();

/** Adds a sample, given the response to `GET /v1/cluster`. */
export async function takeSample(cluster) {
  const members = cluster.removed ? [] : cluster.members.filter(member => !member.awaited);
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
  const lags = new Map(members.map(({ name, lag }) => [name, lag]));
  samples.push({ atMs, lags, missing, error, ...measureTraffic(pairs) });
  while (samples[0].atMs < atMs - HISTORY_MS) samples.shift();
}
