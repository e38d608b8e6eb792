// The Members view: the cluster's state, members and traffic.
//
// Behind a load balancer, each response may come from another node. The view therefore shows
// only what the nodes normally agree on.

import { renderChart } from './chart.js';
import { createTable, el, span, update } from './dom.js';
import { escapeInvisible, formatAge, formatBytes, formatCount, formatNumber, formatTime } from './format.js';
import { listUnreadySearches, renderDataStats, renderWarnings, stat } from './overview.js';
import { link } from './page.js';
import { samples } from './samples.js';
import { listServiceFaults } from './service.js';

const HEADINGS = [
  'Member', 'State', 'Lag', 'Keys', 'Disk free', 'Application', 'Hearth', 'Client address',
];
const UNKNOWN = 'The state of the cluster is unknown.';
const STATE_FAULTS = {
  unreachable: 'is unreachable',
  quarantined: 'is quarantined',
  shutdown: 'is stopping',
};

const formatList = items => new Intl.ListFormat('en-GB').format(items);

const votersOf = ({ members }) => members.filter(member => member.role === 'voter');
const countReachable = cluster => votersOf(cluster).filter(it => it.state !== 'unreachable').length;
const hasQuorum = cluster => countReachable(cluster) >= cluster.quorum;

/** Returns the member that can commit writes, if any. A deposed leader may still claim the role. */
export function findLeader(cluster) {
  if (cluster.removed || !hasQuorum(cluster)) return undefined;
  const latestTerm = Math.max(...votersOf(cluster).map(member => member.term));
  // The state `quarantined` hides a member's Raft state.
  const claims = ({ name, state }) =>
    state === 'leader' || (state === 'quarantined' && name === cluster.leader);
  return cluster.members.find(member => claims(member) && member.term === latestTerm);
}

function listFaults(member, cluster) {
  const { name, awaited, state, disk_low: isDiskLow, lost_values: lost } = member;
  const faults = [
    !awaited && STATE_FAULTS[state],
    isDiskLow && 'is low on disk space',
    lost && `has ${formatCount(lost, 'lost value')}`,
    member.damaged_history_revision && 'has a damaged history',
  ];
  if (member.unready_reason) faults.push('is not ready');
  else {
    const isStale = cluster.stale_release_nodes?.includes(name);
    const lacksSearch = listUnreadySearches(cluster).some(index => index.node === name);
    faults.push(isStale && 'runs a stale release', lacksSearch && 'lacks a search index');
  }
  return faults.filter(Boolean).map(fault => `${name} ${fault}`);
}

/** Returns the verdict's class, its first sentence and any details. */
function assess(cluster) {
  const { quorum, members } = cluster;
  const [voters, reachable] = [votersOf(cluster), countReachable(cluster)];
  if (!hasQuorum(cluster)) {
    const count = `${reachable} of ${formatCount(voters.length, 'voter')}`;
    const verb = reachable === 1 ? 'is' : 'are';
    return [
      'bad',
      `The quorum is lost: ${count} ${verb} reachable, and ${quorum} are needed.`,
      'Writes and linearizable reads fail. The reachable nodes still serve reads with ' +
        'consistency=local, which may be stale, and the compute endpoints.',
    ];
  }
  const faults = formatList([...members.flatMap(member => listFaults(member, cluster)), ...listServiceFaults(cluster)]);
  if (!findLeader(cluster)) {
    const details = `Writes and linearizable reads wait for an election. ${faults && `${faults}.`}`;
    return ['bad', 'The cluster has no leader.', details];
  }
  if (!faults) return ['good', 'The cluster is healthy.'];
  if (members.every(member => member.unready_reason || member.state === 'unreachable'))
    return ['bad', 'No member serves the application.', `The store is available, but ${faults}.`];
  // A write needs a quorum of voters that are reachable and have space.
  const details =
    reachable - voters.filter(member => member.disk_low).length < quorum &&
    'Writes are rejected if they add data, because too few voters have space. Reads and deletes ' +
      'still work.';
  return ['warn', `The cluster is available, but ${faults}.`, details];
}

/** Returns a notice for each reason why an application is not ready, with the members that give it. */
function renderUnready({ members }) {
  const groups = Map.groupBy(members.filter(it => it.unready_reason), it => it.unready_reason);
  return [...groups].map(([reason, group]) => {
    const names = group.map(member => member.name);
    const heading = `${formatList(names)} ${names.length === 1 ? 'is' : 'are'} not ready:`;
    const log = el('a', { href: link('logs', { node: names[0] }) }, 'Show the log');
    return el('p', { className: 'notice warn' }, el('b', {}, heading), ` ${escapeInvisible(reason)}. `, log);
  });
}

function renderStats(cluster) {
  const { members, failures_left: tolerated } = cluster;
  const latest = members.find(member => member.lag === 0);
  const reachable = `${countReachable(cluster)} of ${votersOf(cluster).length}`;
  return [
    hasQuorum(cluster)
      ? stat('Failures tolerated', tolerated, tolerated ? '' : 'warn', reachable, ' voters reachable')
      : stat('Voters reachable', reachable, 'bad'),
    stat('Keys', formatNumber(latest?.keys), '', `at revision ${cluster.revision}`),
    ...renderDataStats(cluster),
  ];
}

function renderCharts(names) {
  const lags = names.map(name => [name, sample => sample.lags.get(name)]);
  return [
    renderChart('Request rate', 'requests/s in the cluster', [
      ['all', sample => sample.requestRate],
      ['server errors', sample => sample.errorRate],
    ]),
    renderChart('Latency', 'ms in the cluster', [
      ['p50', sample => sample.p50Ms],
      ['p99', sample => sample.p99Ms],
    ]),
    renderChart('Replication lag', 'log entries', lags),
  ];
}

function memberRow(member, leader) {
  let state = member.awaited ? 'not started' : member.state;
  if (state === 'leader' && member !== leader) state = 'leader without a quorum';
  const isFaulty = state in STATE_FAULTS || member.state === 'leader';
  const className = state === 'leader' ? 'good' : isFaulty ? 'bad' : '';
  const role = member.role === 'learner' && state !== 'learner' && ' (learner)';
  const cells = [
    el('b', {}, member.name),
    el('span', { className, title: member.error ?? '' }, state, role),
    formatNumber(member.lag),
    formatNumber(member.keys),
    span(member.disk_low ? 'warn' : '', formatBytes(member.disk_free_bytes)),
    [
      [member.application, member.application_version].filter(Boolean).join(' '),
      member.unready_reason && span('bad', ' (not ready)'),
    ],
    member.version,
    member.http,
  ];
  return { id: member.name, cells };
}

function describeMissing({ requestRate, missing, error }) {
  if (requestRate === undefined)
    return error && `Cannot read the request rate and latency: ${error.message}`;
  return missing.length > 0 && `The request rate and latency exclude ${formatList(missing)}.`;
}

export function membersView() {
  const [verdict, stats] = [el('p', { className: 'verdict' }), el('div', { className: 'stats' })];
  const table = createTable('Members', HEADINGS, 'No members.');
  const [charts, note] = [el('div', { className: 'charts' }), el('p', { className: 'warn' })];
  const [warnings, content] = [el('div'), el('div', {}, 'Loading…')];
  const known = [warnings, stats, table.element, charts, note];
  const [finding, since] = [span(''), span('')];
  const runbook = el('a', { href: '#runbook' }, 'Open the runbook');
  verdict.append(finding, span('since muted', since, runbook));
  /** Since when each node has seen this verdict. A node knows nothing from before its start. */
  const observed = new Map();

  function showVerdict(className, sentence, details) {
    if (!finding.textContent.startsWith(sentence)) observed.clear();
    verdict.className = `verdict ${className}`;
    update(finding, el('b', {}, sentence), details && ` ${details}`);
  }

  function showSince({ node, state_since: time }) {
    // If a node saw a change between two refreshes, the times of the others are out of date.
    if ((observed.get(node) ?? time) !== time) observed.clear();
    const [first] = [...observed.set(node, time).values()].sort();
    update(since, first && `Observed for ${formatAge(first)}, since ${formatTime(first)}. `);
  }

  function showUnknown(details) {
    showVerdict('bad', UNKNOWN, details);
    content.replaceChildren();
    update(since);
    update(charts);
    update(note);
  }

  function showCluster(cluster) {
    const { node, removed, members } = cluster;
    if (removed)
      return showUnknown(`${node} responded, but was removed, so its information is stale.`);
    showVerdict(...assess(cluster));
    const isFailing = listServiceFaults(cluster).length > 0;
    // The time is that of the members' faults, and says nothing about failing requests.
    const isOnlyFault = isFailing && findLeader(cluster) && members.every(it => listFaults(it, cluster).length === 0);
    if (isOnlyFault) update(since);
    else showSince(cluster);
    const service = isFailing &&
      el('p', { className: 'notice warn' }, 'Clients get errors. ', el('a', { href: '#service' }, 'Show the service'));
    update(warnings, service, renderUnready(cluster), renderWarnings(cluster));
    update(stats, renderStats(cluster));
    table.show(members.map(member => memberRow(member, findLeader(cluster))));
    if (!stats.parentNode) content.replaceChildren(...known);
  }

  function showSamples() {
    const latest = samples.at(-1);
    update(charts, renderCharts([...latest.lags.keys()]));
    update(note, describeMissing(latest));
  }

  const clearCluster = error => showUnknown(`The status request failed: ${error.message}`);
  return { element: el('div', {}, verdict, content), showCluster, showSamples, clearCluster };
}
