// Sends writes and reports their outcome. Every write of the console goes through this module.
//
// A write is reported as failed only if the rejection holds for every attempt. That includes the
// attempts that a script cannot see: if a connection closes, the browser resends the request.

import { getAuthorization, request } from './api.js';
import { button, el, row } from './dom.js';
import { guard, refreshNow } from './page.js';

/** Delays before the automatic retries. Further retries are up to the user. */
const RETRY_DELAYS_MS = [1000, 2000];
/** Errors that the cluster caches under the idempotency key, so they hold for all attempts. */
const CACHED_STATUSES = [404, 409, 412];
const UNKNOWN = 'Outcome unknown: the change may have been applied, or may be applied later.';

// `crypto.randomUUID` is missing on plain HTTP, except on localhost.
const newIdempotencyKey = () => `console-${crypto.getRandomValues(new Uint32Array(4)).join('-')}`;

/** Creates a status line that runs one write at a time, and disables `controls` meanwhile. */
export function createWriter(signal, controls) {
  const status = el('p', { role: 'status', tabIndex: -1 });
  const choices = el('div');
  let isBusy = false;
  guard(signal, () => isBusy && 'A write has not finished. Leave anyway?');

  function say(text, className = '') {
    Object.assign(status, { textContent: text, className });
  }

  async function askToRetry() {
    const shouldRetry = await new Promise(resolve => {
      const retry = button('Retry', () => resolve(true), 'primary');
      choices.append(row(retry, button('Stop retrying', () => resolve(false))));
    });
    choices.replaceChildren();
    status.focus();
    return shouldRetry;
  }

  async function retryUntilSettled({ path, headers, failure, explanations = {}, ...options }) {
    // Idempotency keys are scoped to the principal, so all attempts use the same credentials.
    const authorization = getAuthorization();
    const startedAt = Date.now();
    headers = { ...headers, 'idempotency-key': newIdempotencyKey() };
    let mayBeApplied = false;
    for (let attempt = 0; !signal.aborted; attempt++) {
      let error;
      try {
        return await request(path, { ...options, headers, authorization });
      } catch (caught) {
        error = caught;
      }
      const { code, index, outcome, retryable = true } = error.problem ?? {};
      const dependsOnNode = retryable || error.status >= 500;
      if (outcome !== 'not_applied' || dependsOnNode) mayBeApplied = true;
      else if (index || CACHED_STATUSES.includes(error.status)) mayBeApplied = false;
      const reason = explanations[code] ?? error.message;
      if (retryable && attempt < RETRY_DELAYS_MS.length) {
        say(`${UNKNOWN}\nRetrying…`, 'warn');
        await new Promise(resolve => setTimeout(resolve, RETRY_DELAYS_MS[attempt]));
      } else {
        if (mayBeApplied) say(`${UNKNOWN} Retry cannot apply it twice.\nError: ${reason}`, 'warn');
        else say(`${failure}: ${reason}`, 'bad');
        if (!mayBeApplied || !(await askToRetry())) break;
        say(`${UNKNOWN}\nRetrying…`, 'warn');
      }
      const ageSeconds = Math.max(0, Math.ceil((Date.now() - startedAt) / 1000));
      headers['idempotency-key-age'] = ageSeconds;
    }
    if (mayBeApplied) say(`${UNKNOWN} Check the current data before you repeat it.`, 'warn');
    return null;
  }

  /**
   * Sends `{method, path, headers, body}` and returns the response. Otherwise shows the outcome and
   * returns null. A rejection is shown as `failure`, with `explanations[code]` as its reason.
   */
  async function send(write) {
    isBusy = controls.disabled = true;
    say('Sending…', 'muted');
    status.focus();
    try {
      return await retryUntilSettled(write);
    } finally {
      isBusy = controls.disabled = false;
      refreshNow();
    }
  }

  return { element: el('div', {}, status, choices), say, send };
}
