// Entry point: routing, the login and the header.
//
// The URL fragment, `#view?parameters`, identifies everything that is shown. A view is a function
// of an AbortSignal that returns `{element}` and optionally these methods:
// - `navigate(parameters)` shows the URLSearchParams, at first and after each change.
// - `mayNavigate(parameters)` prompts if that change would lose something.
// - `showCluster(cluster)` receives each response to `GET /v1/cluster`.
// - `clearCluster(error)` is called if that request fails.
// - `showSamples()` is called after each sample of the metrics.

import { agesView } from './ages.js';
import { getAuthorization, getJson, setCredentials, setLocalReads } from './api.js';
import { backfillsView } from './backfills.js';
import { changesView } from './changes.js';
import { update } from './dom.js';
import { indexesView } from './indexes.js';
import { keysView } from './keys.js';
import { locksView } from './locks.js';
import { logsView } from './logs.js';
import { findLeader, membersView } from './members.js';
import { confirmDiscard, findWarning, poll, refreshNow, setOtherNodes } from './page.js';
import { queuesView } from './queues.js';
import { runbookView } from './runbook.js';
import { STATUS_TIMEOUT_MS, takeSample } from './samples.js';
import { serviceView } from './service.js';
import { tablesView } from './tables.js';

const VIEWS = {
  members: membersView,
  service: serviceView,
  tables: tablesView,
  keys: keysView,
  changes: changesView,
  indexes: indexesView,
  backfills: backfillsView,
  queues: queuesView,
  ages: agesView,
  locks: locksView,
  logs: logsView,
  runbook: runbookView,
};

const VIEWS_WITH_LOCAL_DATA = ['tables', 'keys', 'indexes', 'queues', 'ages'];

// Only hearthd has the age lists and the compute endpoints.
fetch('/age', { method: 'OPTIONS' }).then(
  response => response.status === 404 && document.querySelector('a[href="#ages"]').remove(),
  () => {},
);

const leaderStatus = document.getElementById('leader');
const localNotice = document.getElementById('local-reads');
let current = null;
/** The index of the shown entry in the browser's history, for undoing a declined navigation. */
let position = history.state ?? 0;

function parseLocation() {
  const [, name, query] = /^#?([^?]*)(.*)$/.exec(location.hash);
  return [Object.hasOwn(VIEWS, name) ? name : 'members', new URLSearchParams(query)];
}

function openView(name) {
  current?.controller.abort();
  const controller = new AbortController();
  current = { name, controller, ...VIEWS[name](controller.signal) };
  document.getElementById('view').replaceChildren(current.element);
  for (const link of document.querySelectorAll('nav a'))
    link.ariaCurrent = link.hash === `#${name}` ? 'page' : null;
  refreshNow();
}

function show() {
  const [name, parameters] = parseLocation();
  if (name !== current?.name) openView(name);
  current.navigate?.(parameters);
}

// A link to the current location replaces the history entry, which would clear its index.
addEventListener('click', event => {
  const isModified = event.ctrlKey || event.metaKey || event.shiftKey;
  if (event.target.closest('a')?.href === location.href && !isModified) event.preventDefault();
});

addEventListener('popstate', () => {
  const target = history.state ?? position + 1;
  history.replaceState(target, '');
  if (target === position) return;
  const [name, parameters] = parseLocation();
  const isAllowed =
    name === current.name ? (current.mayNavigate?.(parameters) ?? true) : confirmDiscard();
  if (!isAllowed) return history.go(position - target);
  position = target;
  show();
});

addEventListener('keydown', event => {
  if (event.key !== '/' || event.target.matches('input, textarea, select')) return;
  event.preventDefault();
  if (!['keys', 'tables'].includes(current.name)) location.hash = '#keys';
  document.querySelector('input[type=search]')?.focus();
});

const loginForm = document.getElementById('login');
const { user, secret, logout } = loginForm.elements;
loginForm.hidden = logout.hidden = !getAuthorization();
addEventListener('accessdenied', () => (loginForm.hidden = false));
logout.onclick = () => {
  loginForm.reset();
  loginForm.requestSubmit();
};
loginForm.onsubmit = event => {
  event.preventDefault();
  setCredentials(user.value.trim(), secret.value);
  logout.hidden = !getAuthorization();
  // Clear what the previous login has read, unless the user needs the new one to save an edit.
  if (findWarning()) return refreshNow();
  openView(current.name);
  show();
};

history.replaceState(position, '');
show();
poll(new AbortController().signal, async () => {
  const options = { timeoutMs: STATUS_TIMEOUT_MS };
  const cluster = await getJson('/v1/cluster', {}, options).catch(error => {
    update(leaderStatus);
    current.clearCluster?.(error);
    throw error;
  });
  const nodes = cluster.members
    .filter(member => member.http)
    .map(({ name, http }) => ({ name, url: `${location.protocol}//${http}/` }));
  const isOwn = ({ url }) => URL.canParse(url) && new URL(url).origin === location.origin;
  // Behind a load balancer, the browser may be unable to reach the members' own addresses.
  setOtherNodes(nodes.some(isOwn) ? nodes.filter(node => !isOwn(node)) : []);
  const leader = findLeader(cluster);
  update(leaderStatus, !cluster.removed && (leader ? `Leader: ${leader.name}` : 'No leader'));
  const isLocal = !leader && !cluster.removed;
  setLocalReads(isLocal);
  localNotice.hidden = !isLocal || !VIEWS_WITH_LOCAL_DATA.includes(current.name);
  current.showCluster?.(cluster);
  await takeSample(cluster);
  current.showSamples?.();
});
