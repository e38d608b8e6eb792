// The Locks view: one page of locks and one of sessions. Parameters: `locks_after` and
// `sessions_after` select the pages, and `session` is the session whose details are shown.

import { getJson } from './api.js';
import { button, createTable, el, pageLinks, span, update } from './dom.js';
import { formatCount, formatDuration, formatName, formatNumber } from './format.js';
import { nameParameter, toName } from './names.js';
import { childController, link, poll } from './page.js';
import { createWriter } from './writer.js';

const PAGE_ROWS = 100;
const SHOWN_NAMES_MAX = 5;

/** Renders the first items, one per line. */
function renderLines(items, render) {
  const more = items.length - SHOWN_NAMES_MAX;
  const shown = items.slice(0, SHOWN_NAMES_MAX).map((item, i) => el('div', {}, render(item, i)));
  return [...shown, more > 0 && span('muted', `and ${formatNumber(more)} more`)];
}

function lockRow({ name, holders, waiting }, sessionNames, href) {
  const describe = ({ session, value }) => [
    el('a', { href: href(session) }, formatName(sessionNames.get(session) || `session ${session}`)),
    value && `: ${formatName(value)}`,
  ];
  const cells = [
    span('name', formatName(name)),
    renderLines(holders, holder => [...describe(holder), span('muted', ` token ${holder.token}`)]),
    renderLines(waiting, (waiter, i) => [`${i + 1}. `, ...describe(waiter)]),
  ];
  return { id: name, cells };
}

/** Describes the role of session `id` in a lock. The lock is undefined if it is on another page. */
function renderRole(id, lock) {
  if (lock?.holders.some(({ session }) => session === id)) return span('good', 'holds');
  if (lock?.waiting.some(({ session }) => session === id)) return span('warn', 'waits for');
  return span('muted', 'holds or waits for');
}

function keyRow(item) {
  const key = toName(item.key, item.key_base64);
  const href = link('keys', nameParameter('key', key));
  return { id: key, cells: [el('a', { className: 'name', href }, formatName(key))] };
}

/** Shows the remaining time and the keys of one session. Each refresh asks the leader. */
function createDetails(signal, id, hideHref) {
  const [heading, summary] = [el('h3', {}, `Session ${id}`), el('p')];
  const table = createTable('Attached', ['Attached keys'], 'No keys.');
  poll(signal, async () => {
    try {
      const session = await getJson(`/v1/sessions/${encodeURIComponent(id)}`, { details: true });
      const { name, owner, keys, attached_keys: listed } = session;
      update(heading, `Session ${id}`, name && ` (${formatName(name)})`);
      update(
        summary,
        el('b', {}, `Expires in ${formatDuration(session.expires_in_ms)}`),
        ` unless it is renewed. Its TTL is ${formatDuration(session.ttl_ms)}.`,
        owner && ` Opened by ${formatName(owner)}.`,
        keys > listed.length && ` Showing ${listed.length} of ${formatCount(keys, 'key')}.`,
      );
      table.show(listed.map(keyRow));
    } catch (error) {
      if (error.problem?.code !== 'session_not_found') throw error;
      update(summary, span('warn', 'The session has expired or was closed.'));
      table.show([]);
    }
  });
  const header = el('div', { className: 'title' }, heading, el('a', { href: hideHref }, 'Hide'));
  const properties = { className: 'session', ariaLabel: 'Session', tabIndex: -1 };
  return el('section', properties, header, summary, table.element);
}

export function locksView(signal) {
  const locks = createTable('Locks', ['Lock', 'Held by', 'Waiting'], 'No locks are held.');
  const headings = ['Session', 'TTL', 'Keys', 'Locks', 'Action'];
  const sessions = createTable('Sessions', headings, 'No sessions.');
  const [lockPages, sessionPages, details] = [span('pages'), span('pages'), el('div')];
  const controls = el('fieldset', {}, sessions.element);
  const writer = createWriter(signal, controls);
  let controller, place;
  const href = name => value => link('locks', { ...place, [name]: value });

  async function close(id, name) {
    const session = `session ${id}${name && ` (${formatName(name)})`}`;
    if (!confirm(`Close ${session}? Its keys will be deleted and its locks released.`)) return;
    const write = { method: 'DELETE', path: `/v1/sessions/${id}`, failure: 'Not closed' };
    if (await writer.send(write)) writer.say(`Closed ${session}.`, 'good');
  }

  function sessionRow({ session: id, name, ttl_ms, keys, locks }, locksByName) {
    const action = button('Close…', () => close(id, name), 'destructive');
    action.ariaLabel = `Close session ${id}`;
    const cells = [
      el('a', { href: href('session')(id) }, name ? `${id} (${formatName(name)})` : id),
      formatDuration(ttl_ms),
      formatNumber(keys),
      renderLines(locks, lock => [renderRole(id, locksByName.get(lock)), ` ${formatName(lock)}`]),
      action,
    ];
    return { id, cells, className: id === place.session ? 'selected' : '' };
  }

  function navigate(parameters) {
    place = Object.fromEntries(parameters);
    const { locks_after = null, sessions_after = null, session } = place;
    controller?.abort();
    controller = childController(signal);
    const pageSignal = controller.signal;
    details.replaceChildren(session ? createDetails(pageSignal, session, href('session')()) : '');
    details.firstElementChild?.focus();
    poll(pageSignal, async () => {
      const lockPage = await getJson('/v1/locks', { after: locks_after, limit: PAGE_ROWS });
      const page = await getJson('/v1/sessions', { after: sessions_after, limit: PAGE_ROWS });
      if (pageSignal.aborted) return;
      const names = new Map(page.items.map(({ session, name }) => [session, name]));
      const locksByName = new Map(lockPage.items.map(lock => [lock.name, lock]));
      locks.show(lockPage.items.map(lock => lockRow(lock, names, href('session'))));
      sessions.show(page.items.map(item => sessionRow(item, locksByName)));
      update(lockPages, pageLinks(locks_after, lockPage.next, href('locks_after')));
      update(sessionPages, pageLinks(sessions_after, page.next, href('sessions_after')));
    });
  }

  const hint = el('p', { className: 'muted' }, 'Select a session for its remaining time and keys.');
  const parts = [
    [el('h2', {}, 'Locks and elections'), locks.element, lockPages],
    [el('h2', {}, 'Sessions'), hint, details, writer.element, controls, sessionPages],
  ];
  return { element: el('div', {}, ...parts), navigate };
}
