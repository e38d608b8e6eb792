// Samples this node's traffic and the members' lag. Nodes keep no history of their metrics, so the
// samples start when the page loads.

import { request } from './api.js';

const HISTORY_MS = 5 * 60_000;
/** Samples are further apart than this if the tab was hidden or the node did not respond. */
export const GAP_MS = 15_000;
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

/** Interpolates within a bucket, like Prometheus. Returns null if there were no requests. */
function quantileMs(previous, current, fraction) {
  const counts = [...current.buckets]
    .map(([bound, count]) => [bound, count - (previous.buckets.get(bound) ?? 0)])
    .sort((a, b) => a[0] - b[0]);
  const rank = counts.at(-1)?.[1] * fraction;
  if (!(rank > 0)) return null;
  const index = counts.findIndex(([, count]) => count >= rank);
  const [[lower, below], [upper, count]] = [counts[index - 1] ?? [0, 0], counts[index]];
  const width = upper === Infinity ? 0 : upper - lower;
  return 1000 * (lower + (width * (rank - below)) / (count - below));
}

function measureTraffic(previous, current) {
  // The counters restart with the node.
  if (!previous || !current || current.requests < previous.requests) return {};
  const elapsedMs = current.atMs - previous.atMs;
  if (elapsedMs > GAP_MS) return {};
  return {
    requestRate: ((current.requests - previous.requests) * 1000) / elapsedMs,
    errorRate: ((current.errors - previous.errors) * 1000) / elapsedMs,
    p50Ms: quantileMs(previous, current, 0.5),
    p99Ms: quantileMs(previous, current, 0.99),
  };
}

/** The samples of the last minutes, oldest first. */
export const samples = [];
let counters = null;

/** Adds a sample, given the response to `GET /v1/cluster`. */
export async function takeSample({ members }) {
  const previous = counters;
  // The metrics may be served only on the admin address.
  const { text, error } = await request('/metrics').catch(error => ({ error }));
  counters = error ? null : parseMetrics(text);
  const atMs = performance.now();
  const lags = new Map(members.map(({ name, lag }) => [name, lag]));
  samples.push({ atMs, lags, error, ...measureTraffic(previous, counters) });
  while (samples[0].atMs < atMs - HISTORY_MS) samples.shift();
}
