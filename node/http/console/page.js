// Services that all views share: links, polling with an error banner, and unsaved changes.
//
// Each takes an AbortSignal that ends when its part of the page is closed.

import { encodeQuery, getAuthorization } from './api.js';
import { el, update } from './dom.js';

const POLL_INTERVAL_MS = 2000;

const banner = document.getElementById('banner');
/** The latest error of each failing poll. */
const errors = new Map();
/** Functions that end the current wait of each poll. */
const waiting = new Set();
const guards = new Set();
let otherNodes = [];

export const link = (view, parameters = {}) => `#${view}${encodeQuery(parameters)}`;

/** Sets the `{name, url}` of the nodes to offer if the page's own node stops responding. */
export function setOtherNodes(nodes) {
  otherNodes = nodes;
}

function showErrors() {
  const error = [...errors.values()].at(-1);
  // Old values fade, because removing them could lose an edit. Denied or missing data has none.
  const isStale = [...errors.values()].some(({ status }) => ![403, 404].includes(status));
  document.body.classList.toggle('stale', isStale);
  if (!error) return update(banner);
  if (error.status === 401) return update(banner, `Log in to continue: ${error.message}`);
  if (error.status >= 400 && error.status < 429) return update(banner, error.message);
  const links = otherNodes.flatMap(({ name, url }) => [
    ' ',
    el('a', { href: url + location.hash }, name),
  ]);
  const advice = el('div', {}, 'The data below may be stale.', links.length > 0 && ' Try', links);
  update(banner, error.message, advice);
}

/** Calls `refresh` now and then periodically while the tab is visible. Calls never overlap. */
export async function poll(signal, refresh) {
  signal.addEventListener('abort', () => errors.delete(refresh) && showErrors());
  while (!signal.aborted) {
    const sent = getAuthorization();
    try {
      await refresh();
      errors.delete(refresh);
    } catch (error) {
      if (!signal.aborted) errors.set(refresh, error);
    }
    showErrors();
    // Repeating invalid credentials could get other clients at this address throttled.
    const isDenied = () => errors.get(refresh)?.status === 401 && sent === getAuthorization();
    do {
      await new Promise(resolve => {
        const wake = () => resolve(waiting.delete(wake));
        waiting.add(wake);
        setTimeout(wake, POLL_INTERVAL_MS);
      });
    } while (!signal.aborted && (document.hidden || isDenied()));
  }
}

export function refreshNow() {
  for (const wake of waiting) wake();
}

/** Registers a function that returns a warning while closing would lose something. */
export function guard(signal, warning) {
  const entry = { signal, warning };
  guards.add(entry);
  signal.addEventListener('abort', () => guards.delete(entry));
}

/** Returns the first warning of the guards that have `signal`, or of all guards. */
export const findWarning = signal =>
  [...guards].map(entry => (!signal || entry.signal === signal) && entry.warning()).find(Boolean);

/** Returns whether there is nothing to lose, or the user agrees to lose it. */
export function confirmDiscard(signal) {
  const warning = findWarning(signal);
  return !warning || confirm(warning);
}

/** Returns a controller that is also aborted with `parent`. */
export function childController(parent) {
  const child = new AbortController();
  parent.addEventListener('abort', () => child.abort(), { signal: child.signal });
  return child;
}

document.addEventListener('visibilitychange', refreshNow);
addEventListener('beforeunload', event => {
  if (findWarning()) event.preventDefault();
});
