// The Queues view. Parameters: `queue` is the queue whose failed jobs are shown, by default the
// first that has any, and `after` selects their page.
//
// `node/store/src/queue/layout.rs` defines the keys and values of jobs.

import { createTable, el, pageLinks, span, update } from './dom.js';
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
import { parseRow, renderCell } from './rows.js';

const PAGE_JOBS = 20;
const ERROR_LENGTH_MAX = 512;

function queueRow({ name, node, waiting, running, failed, overdue_ms: overdueMs }, selected) {
  const cells = [
    el('a', { className: 'name', href: link('queues', { queue: name }) }, name),
    node ?? span('warn', 'none'),
    formatNumber(waiting),
    formatNumber(running),
    span(failed ? 'bad' : '', formatNumber(failed)),
    overdueMs > 0 && formatDuration(overdueMs),
  ];
  return { id: name, cells, className: name === selected ? 'selected' : '' };
}

function jobRow({ key, text }, prefix) {
  const [job, href] = [parseRow(text), link('keys', nameParameter('key', key))];
  const cells = [
    el('a', { className: 'name', href }, formatName(key.slice(prefix.length))),
    escapeInvisible(job.get('error')?.slice(0, ERROR_LENGTH_MAX) ?? 'The row has no error.'),
    formatTime(Number(job.get('failed_at_ms'))),
    renderCell(job.get('attempts')),
    renderCell(job.get('payload')),
  ];
  return { id: key, cells };
}

function createFailedJobs(signal, queue, after) {
  const headings = ['Job', 'Error', 'Failed at', 'Attempts', 'Payload'];
  const [table, pages] = [createTable('Jobs', headings, 'No failed jobs.'), span('pages')];
  const prefix = `hearth/queues/${queue}/failed/`;
  poll(signal, async () => {
    const { items, next } = await listKeys(prefix, { after, limit: PAGE_JOBS, text: true });
    table.show(items.map(item => jobRow(item, prefix)));
    update(pages, pageLinks(after, next, after => link('queues', { queue, after })));
  });
  const retry = el('code', {}, `hearth queue retry ${quoteForShell(queue)} --all`);
  const hint = el('p', { className: 'muted' }, 'Remove the cause, then run ', retry);
  return [el('h2', {}, `Failed jobs of ${formatName(queue)}`), hint, table.element, pages];
}

export function queuesView(signal) {
  const headings = ['Queue', 'Worker', 'Waiting', 'Running', 'Failed', 'Overdue by'];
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
