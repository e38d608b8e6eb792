// The Queues view. Parameters: `queue` is the queue whose failed jobs are shown, by default the
// first that has any, and `after` selects their page.
//
// `node/library/store/src/queue/layout.rs` defines the keys and values of jobs.

import { button, createTable, el, pageLinks, span, update } from './dom.js';
import {
  escapeInvisible,
  formatCommand,
  formatCount,
  formatDuration,
  formatName,
  formatNumber,
  formatTime,
} from './format.js';
import { listKeys } from './kv.js';
import { nameParameter } from './names.js';
import { childController, link, poll } from './page.js';
import { parseRow, renderCell, splitJson } from './rows.js';
import { createWriter } from './writer.js';

const PAGE_JOBS = 20;
const ERROR_LENGTH_MAX = 512;
/** A schedule that is overdue or ahead by this long needs an operator. */
const SCHEDULE_WARNING_MS = 60_000;
const FAILURE_MEMBERS = ['attempts', 'crashes', 'error', 'failed_at_ms'];
const JOB_ID = /^[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}$/;

function queueRow(queue, selected) {
  const { name, node, paused, waiting, scheduled = 0, running, retrying = 0, failed } = queue;
  const cells = [
    el('a', { className: 'name', href: link('queues', { queue: name }) }, name),
    el('span', {}, node ?? span('warn', 'none'), paused ? span('warn', ' (paused)') : ''),
    formatNumber(waiting),
    formatNumber(scheduled),
    formatNumber(running),
    span(retrying ? 'warn' : '', formatNumber(retrying)),
    span(queue.interrupted ? 'warn' : '', formatNumber(queue.interrupted ?? 0)),
    span(failed ? 'bad' : '', formatNumber(failed)),
    queue.overdue_ms > 0 && formatDuration(queue.overdue_ms),
  ];
  return { id: name, cells, className: name === selected ? 'selected' : '' };
}

function renderInterrupted({ name, interrupted, interrupted_reason: reason }) {
  const jobs = `${formatCount(interrupted, 'interrupted job')} of ${formatName(name)}`;
  const [verb, pronoun] = interrupted === 1 ? ['waits', 'it'] : ['wait', 'them'];
  const command = formatCommand('hearth queue retry', name, '--all --state interrupted');
  return el('p', { className: 'notice warn' }, `${jobs} ${verb} for ${reason}. `,
    `To release ${pronoun}, at the risk of crashing another voter, run `, el('code', {}, command));
}

/** Names the paused queues, and those whose due jobs have no worker, like `hearth status`. */
export function renderIdleQueues({ queues = [], queues_paused: areAllPaused }) {
  const notice = (...parts) => el('p', { className: 'notice warn' }, ...parts);
  const resume = name => el('code', {}, formatCommand('hearth queue resume', name));
  const resumeAll = el('code', {}, 'hearth queue resume --all');
  const names = queues.map(({ name }) => formatName(name)).join(', ');
  const paused = areAllPaused
    ? [notice(`All queues are paused${names && `: ${names}`}. To resume them, run `, resumeAll)]
    : queues.filter(queue => queue.paused).map(({ name }) =>
        notice(`The queue ${formatName(name)} is paused. To resume it, run `, resume(name)));
  const unserved = queues.filter(it => !it.node && (it.overdue_ms > 0 || it.running > 0 || it.interrupted > 0));
  const runbook = link('runbook', { page: 'alerts', section: 'hearthjobnotrunning' });
  return [
    ...paused,
    ...unserved.map(({ name }) =>
      notice(`The queue ${formatName(name)} has due jobs, but no worker. `, el('a', { href: runbook }, 'What to do'))),
  ];
}

/** Returns a phrase that completes "The schedule is", or null if the schedule is on time. */
export function describeScheduleProblem({ overdue_ms: overdueMs, ahead_ms: aheadMs }) {
  if (aheadMs >= SCHEDULE_WARNING_MS)
    return `ahead by ${formatDuration(aheadMs)}, because a leader's clock was wrong`;
  return overdueMs >= SCHEDULE_WARNING_MS ? `overdue by ${formatDuration(overdueMs)}` : null;
}

function scheduleRow(schedule) {
  const { name, definition, last_slot_ms: lastMs, next_slot_ms: nextMs } = schedule;
  const problem = describeScheduleProblem(schedule);
  const cells = [
    span('name', formatName(name)),
    escapeInvisible(definition ?? ''),
    ...[lastMs, nextMs].map(ms => (typeof ms === 'number' ? formatTime(ms) : span('muted', 'none'))),
    problem ? span('warn', problem) : 'on time',
  ];
  return { id: name, cells };
}

/**
 * Returns the transaction that makes a failed job due with all of its attempts, like
 * `retry_job` in `node/library/store/src/queue/operations.rs`.
 */
function retryJob({ key, revision, text }, queue, id) {
  const members = splitJson(text).filter(([name]) => !FAILURE_MEMBERS.includes(name));
  const job = [['attempts', '0'], ...members].map(([name, json]) => `${JSON.stringify(name)}:${json}`);
  // The browser's clock may be far ahead of the cluster's.
  const dueMs = parseRow(text).get('failed_at_ms').padStart(20, '0');
  const waiting = { key: `hearth/queues/${queue}/waiting/${dueMs}/${id}`, text: `{${job.join()}}` };
  return {
    method: 'POST',
    path: '/v1/txn',
    headers: { 'content-type': 'application/json' },
    body: JSON.stringify({
      if: [{ key, revision }],
      then: [{ op: 'delete', key }, { op: 'put', ...waiting, content_type: 'application/json' }],
    }),
    failure: 'Not retried',
  };
}

function jobRow(item, prefix, onRetry) {
  const { key, text, revision } = item;
  const [job, href] = [parseRow(text), link('keys', nameParameter('key', key))];
  const id = key.slice(prefix.length);
  const isRetryable = JOB_ID.test(id) && /^\d{1,19}$/.test(job.get('failed_at_ms'));
  const cells = [
    isRetryable && button('Retry', () => onRetry(item, id)),
    el('a', { className: 'name', href }, formatName(id)),
    escapeInvisible(job.get('error')?.slice(0, ERROR_LENGTH_MAX) ?? 'The row has no error.'),
    formatTime(Number(job.get('failed_at_ms'))),
    renderCell(job.get('attempts')),
    renderCell(job.get('payload')),
  ];
  // A job that has failed again needs a button with its new revision.
  return { id: `${revision} ${key}`, cells };
}

function createFailedJobs(signal, queue, after) {
  const headings = ['', 'Job', 'Error', 'Failed at', 'Attempts', 'Payload'];
  const [table, pages] = [createTable('Jobs', headings, 'No failed jobs.'), span('pages')];
  const controls = el('fieldset', {}, table.element);
  const writer = createWriter(signal, controls);
  const prefix = `hearth/queues/${queue}/failed/`;

  async function retry(item, id) {
    const response = await writer.send(retryJob(item, queue, id));
    if (!response) return;
    if (JSON.parse(response.text).succeeded) writer.say(`The job ${id} is due again.`, 'good');
    else writer.say('Not retried: the job has changed, or was retried or deleted already.', 'bad');
  }

  poll(signal, async () => {
    const { items, next } = await listKeys(prefix, { after, limit: PAGE_JOBS, text: true });
    table.show(items.map(item => jobRow(item, prefix, retry)));
    update(pages, pageLinks(after, next, after => link('queues', { queue, after })));
  });
  const command = el('code', {}, formatCommand('hearth queue retry', queue, '--all'));
  const hint = el('p', { className: 'muted' }, 'Remove the cause, then retry a job, or run ', command);
  return [el('h2', {}, `Failed jobs of ${formatName(queue)}`), hint, writer.element, controls, pages];
}

export function queuesView(signal) {
  const states = ['Waiting', 'Scheduled', 'Running', 'Retrying', 'Interrupted', 'Failed'];
  const table = createTable('Queues', ['Queue', 'Worker', ...states, 'Overdue by'], 'No queues.');
  const [interrupted, jobs] = [el('div', { className: 'interrupted' }), el('div')];
  const schedules = createTable('Schedules', ['Schedule', 'Definition', 'Last slot', 'Next slot', 'State']);
  const schedulesSection = el('div', { hidden: true }, el('h2', {}, 'Schedules'), schedules.element);
  const idle = el('div', { className: 'idle' });
  let queues, selected, controller;

  function select(queue, after) {
    selected = queue ?? queues?.find(({ failed }) => failed > 0)?.name;
    controller?.abort();
    controller = childController(signal);
    jobs.replaceChildren(...(selected ? createFailedJobs(controller.signal, selected, after) : []));
  }

  const render = () => queues && table.show(queues.map(queue => queueRow(queue, selected)));
  return {
    element: el('div', {}, el('h2', {}, 'Queues'), table.element, idle, interrupted, schedulesSection, jobs),
    navigate(parameters) {
      select(parameters.get('queue'), parameters.get('after'));
      render();
    },
    showCluster(cluster) {
      queues = cluster.queues ?? [];
      if (!selected) select(null, null);
      render();
      update(idle, renderIdleQueues(cluster));
      update(interrupted, queues.filter(queue => queue.interrupted > 0).map(renderInterrupted));
      schedulesSection.hidden = !cluster.schedules?.length;
      schedules.show((cluster.schedules ?? []).map(scheduleRow));
    },
  };
}
