// The Queues view. Parameters: `queue` is the queue whose failed jobs are shown, by default the
// first that has any, and `after` selects their page.
//
// `node/store/src/queue/layout.rs` defines the keys and values of jobs.

import { button, createTable, el, pageLinks, span, update } from './dom.js';
import {
  escapeInvisible,
  formatDuration,
  formatName,
  formatNumber,
  formatTime,
  quoteForShell,
} from './format.js';
import { listKeys } from './kv.js';
import { nameParameter } from './names.js';
import { childController, link, poll } from './page.js';
import { parseRow, renderCell, splitJson } from './rows.js';
import { createWriter } from './writer.js';

const PAGE_JOBS = 20;
const ERROR_LENGTH_MAX = 512;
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
    span(failed ? 'bad' : '', formatNumber(failed)),
    queue.overdue_ms > 0 && formatDuration(queue.overdue_ms),
  ];
  return { id: name, cells, className: name === selected ? 'selected' : '' };
}

/**
 * Returns the transaction that makes a failed job due with all of its attempts, like
 * `retry_job` in `node/store/src/queue/operations.rs`.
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
  const command = el('code', {}, `hearth queue retry ${quoteForShell(queue)} --all`);
  const hint = el('p', { className: 'muted' }, 'Remove the cause, then retry a job, or run ', command);
  return [el('h2', {}, `Failed jobs of ${formatName(queue)}`), hint, writer.element, controls, pages];
}

export function queuesView(signal) {
  const headings = ['Queue', 'Worker', 'Waiting', 'Scheduled', 'Running', 'Retrying', 'Failed', 'Overdue by'];
  const [table, jobs] = [createTable('Queues', headings, 'No queues.'), el('div')];
  let queues, selected, controller;

  function select(queue, after) {
    selected = queue ?? queues?.find(({ failed }) => failed > 0)?.name;
    controller?.abort();
    controller = childController(signal);
    jobs.replaceChildren(...(selected ? createFailedJobs(controller.signal, selected, after) : []));
  }

  const render = () => queues && table.show(queues.map(queue => queueRow(queue, selected)));
  return {
    element: el('div', {}, el('h2', {}, 'Queues'), table.element, jobs),
    navigate(parameters) {
      select(parameters.get('queue'), parameters.get('after'));
      render();
    },
    showCluster(cluster) {
      queues = cluster.queues ?? [];
      if (!selected) select(null, null);
      render();
    },
  };
}
