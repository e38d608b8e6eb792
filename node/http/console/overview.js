// The part of the first page that concerns the data: backups, history and quotas.

import { el, span } from './dom.js';
import { formatAge, formatBytes, formatCount, formatDuration, formatName, formatTime } from './format.js';
import { link } from './page.js';
import { describeScheduleProblem, renderIdleQueues } from './queues.js';

/** The share of a quota from which it is shown as a warning. */
const QUOTA_WARNING = 0.8;
const WITHOUT_BACKUP = { pending: 'Not yet', disabled: 'Off' };

export const stat = (name, value, className, ...details) =>
  el('div', {}, span('muted', name), el('b', { className }, value), span('muted', ...details));

const isBackupMissing = backup => ['none', 'stale'].includes(backup?.state);

function renderBackup(backup) {
  const { state, last_time: time } = backup;
  const value = time ? `${formatAge(time)} ago` : (WITHOUT_BACKUP[state] ?? 'None');
  return stat('Last backup', value, isBackupMissing(backup) ? 'bad' : '', time && formatTime(time));
}

function renderReach({ oldest_time: time, oldest_revision: revision, retention_ms: retentionMs }) {
  const details = [
    time && el('div', {}, formatTime(time)),
    retentionMs > 0 && `retention: ${formatDuration(retentionMs)}`,
  ];
  return stat('History goes back', time ? formatAge(time) : `to revision ${revision}`, '', details);
}

function renderQuota(name, used, max) {
  const value = used / max;
  const className = value >= 1 ? 'bad' : value >= QUOTA_WARNING ? 'warn' : '';
  const bar = el('progress', { value: value || 0, className, ariaLabel: name });
  const usage = `${formatBytes(used)} of ${formatBytes(max)}`;
  return stat(name, `${Math.floor(100 * value)}%`, className, usage, bar);
}

/** A node that is loading a snapshot has no history. */
export const renderDataStats = ({ backup, history, quota }) => [
  renderBackup(backup),
  history && renderReach(history),
  renderQuota('Data quota', quota.data_bytes, quota.data_bytes_max),
  renderQuota('Memory quota', quota.memory_bytes, quota.memory_bytes_max),
];

export const listUnreadySearches = ({ search_indexes: indexes = [] }) =>
  indexes.filter(index => ['building', 'failed'].includes(index.state));

/** Returns the problems that need an operator even if every member is healthy. */
export function renderWarnings(cluster) {
  const { backup, queues = [], unready_indexes: indexes = [], table_scans: scans = [] } = cluster;
  const warn = (text, label, href) =>
    el('p', { className: 'notice warn' }, text, ' ', el('a', { href }, label));
  const guide = ['How to back up', link('runbook', { page: 'backups', section: 'schedule-backups' })];
  const jobs = queues.reduce((sum, queue) => sum + queue.failed, 0);
  const interrupted = queues.reduce((sum, queue) => sum + (queue.interrupted ?? 0), 0);
  const builds = indexes.filter(index => index.state === 'failed' || index.replacement?.failure).length;
  const searches = listUnreadySearches(cluster);
  return [
    ...renderIdleQueues(cluster),
    isBackupMissing(backup) &&
      warn('The cluster has no recent backup. Replication does not undo a mistake.', ...guide),
    backup?.failing &&
      warn(`The last backup failed or was skipped on ${backup.failing.join(', ')}.`, 'Show the log',
        link('logs', { text: 'backup' })),
    builds > 0 && warn(`${formatCount(builds, 'index build')} failed.`, 'Show indexes', '#indexes'),
    ...searches.map(({ name, node, state }) =>
      warn(`The search index ${formatName(name)} ${state === 'failed' ? 'has failed' : 'is being built'} on ${node}.`,
        'Show the log', link('logs', { node }))),
    scans.some(scan => scan.rows_failed > 0) &&
      warn('Some rows fail a backfill, or the check of a new release.', 'Show them', '#backfills'),
    cluster.stale_release_nodes &&
      warn(`A stale release of the application runs on ${cluster.stale_release_nodes.join(', ')}, without its backfills.`,
        'Show the log', link('logs', { text: 'stale' })),
    jobs > 0 && warn(`${formatCount(jobs, 'job')} failed.`, 'Show queues', '#queues'),
    interrupted > 0 &&
      warn(`${formatCount(interrupted, 'interrupted job')} ${interrupted === 1 ? 'is' : 'are'} waiting.`,
        'Show the reason', '#queues'),
    ...(cluster.schedules ?? []).map(schedule => {
      const problem = describeScheduleProblem(schedule);
      return problem &&
        warn(`The schedule ${formatName(schedule.name)} is ${problem}.`, 'Show schedules', '#queues');
    }),
  ];
}
