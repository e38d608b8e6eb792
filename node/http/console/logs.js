// The Logs view: the recent lines of all members, newest first.
// Parameters: `level`, `node` and `request_id` filter on the server, and `text` in the browser.
// `follow` keeps reading new lines.

import { encodeQuery, request } from './api.js';
import { button, createTable, el, field, row, span, update } from './dom.js';
import { escapeInvisible, formatCount, formatNumber } from './format.js';
import { childController, link, poll } from './page.js';
import { parseRow } from './rows.js';
import { listNodes } from './samples.js';

/** Maximum number of lines per request, and in memory per member. */
const LINES_MAX = 2000;
const SHOWN_LINES_MAX = 300;
/** A line gets its timestamp before it enters the log, so each read overlaps the previous one. */
const OVERLAP_MS = 1000;
/** Marks the view's own reads in the access log, where they would bury the other lines. */
const OWN_REQUEST_ID = `console-logs-${crypto.getRandomValues(new Uint32Array(1))}`;
const LEVELS = ['error', 'warn', 'info', 'debug'];
/** The errors that a retry cannot resolve, by status. */
const PERMANENT_ERRORS = {
  400: 'The filter is invalid.',
  401: 'Log in with the admin role to read the logs.',
  403: 'Reading the logs requires the admin role.',
  404: 'This address does not serve the logs. Open the console at a node’s http.admin_listen.',
};

/** Shortens the fractions of durations, such as `duration_ms=0.123456` or `took=1.234567s`. */
function roundDuration(name, text) {
  const [, number, unit] = /^(\d+\.\d+)([nµm]?s)?$/.exec(text) ?? [];
  if (!number || !(unit || /(^|_)(ms|seconds)$/.test(name))) return text;
  return `${number < 100 ? Number(Number(number).toPrecision(3)) : Math.round(number)}${unit ?? ''}`;
}

/** Returns what happened, and the remaining facts. Some messages only name the kind of line. */
function summarize({ message = '', target, ...fields }) {
  if (target === 'audit') {
    const { action, object, result, principal, revision, ...facts } = fields;
    // A transaction is audited only for its range deletes.
    const verb = action === 'POST /v1/txn' && object ? 'delete_range' : action;
    const subject = object && object !== 'cluster' ? `${verb} ${object}` : verb;
    const outcome = revision ? `${result} at revision ${revision}` : result;
    return [`${subject} by ${principal}: ${outcome}`, facts];
  }
  const { method, route, status, duration_ms: ms, ...facts } = fields;
  if (!(method && route && status && ms)) return [message, fields];
  return [`${message} ${method} ${route}: ${status} in ${roundDuration('ms', ms)} ms`, facts];
}

function parseLine(json) {
  const all = parseRow(json);
  if (!all.has('timestamp')) throw new Error('The response is not a log.');
  const { timestamp, level, node, request_id: id, ...fields } = Object.fromEntries(all);
  const [message, facts] = summarize(fields);
  const details = Object.entries(facts).map(fact => `${fact[0]}=${roundDuration(...fact)}`);
  const full = [...all].map(field => escapeInvisible(field.join('='))).join('\n');
  return { json, timestamp, level, node, message, id, fields, full, details: details.join(' ') };
}

const isOwnRead = line => line.id === OWN_REQUEST_ID && line.fields.route === '/v1/logs';

/** One member's lines. The position is a time on that member's clock, so clock skew is harmless. */
class MemberLog {
  lines = [];
  /** The lines of the last response that had any. */
  previous = [];
  /** The line that reports why the member's log is unavailable, if it is. */
  unreachable;

  get since() {
    const last = this.previous.at(-1);
    return last && new Date(Date.parse(last.timestamp) - OVERLAP_MS).toISOString();
  }

  add(response) {
    this.unreachable = response.find(line => line.fields.unreachable);
    // Notices have the responding node's time, so they must not move the position.
    const logged = response.filter(({ fields }) => !fields.unreachable && !fields.missed);
    const known = new Set(this.previous.map(line => line.json));
    if (known.size > 0 && logged.length > 0 && !logged.some(line => known.has(line.json))) {
      const { timestamp, node } = logged[0];
      const message = 'lines may be missing: the node restarted, or logged faster than it was read';
      this.lines.push(parseLine(JSON.stringify({ timestamp, level: 'WARN', node, message })));
    }
    const isNew = line => !known.has(line.json) && !line.fields.unreachable && !isOwnRead(line);
    this.lines = [...this.lines, ...response.filter(isNew)].slice(-LINES_MAX);
    if (logged.length > 0) this.previous = logged;
  }
}

function lineRow(line, filters) {
  const { json, timestamp, level, node, message, id, details, full, open = false } = line;
  const text = [escapeInvisible(`${message} `), span('muted', escapeInvisible(details))];
  const ontoggle = ({ target }) => (line.open = target.open);
  // A request's lines may be on any node and at any level.
  const href = link('logs', { request_id: id, follow: filters.follow });
  const cells = [
    el('time', { title: timestamp }, timestamp.slice(5, 23).replace('T', ' ')),
    node,
    span({ ERROR: 'bad', WARN: 'warn' }[level] ?? '', level),
    el('details', { open, ontoggle }, el('summary', {}, text), el('pre', {}, full)),
    id && el('a', { href, title: id }, escapeInvisible(id)),
  ];
  return { id: json, cells };
}

export function logsView(signal) {
  const levels = LEVELS.map(name => new Option(name === 'error' ? name : `${name} or above`, name));
  const level = el('select', { name: 'level' }, new Option('All', ''), levels);
  const node = el('select', { name: 'node' });
  const text = el('input', { name: 'text', size: 20 });
  const requestId = el('input', { name: 'request_id', size: 20 });
  const follow = el('input', { name: 'follow', type: 'checkbox', role: 'switch' });
  const [failure, notices] = [el('p', { className: 'bad' }), el('div', { className: 'warn' })];
  const summary = el('p', { className: 'muted' });
  const headings = ['Time (UTC)', 'Node', 'Level', 'Message', 'Request ID'];
  const table = createTable('Logs', headings, 'No matching lines.');
  let [filters, members, logs] = [{}, [], null];
  let controller;

  function showNodes() {
    const names = [...new Set([...members, filters.node].filter(Boolean))];
    update(node, new Option('All', ''), names.map(name => new Option(name, name)));
    node.value = filters.node ?? '';
  }

  function render() {
    table.element.hidden = summary.hidden = notices.hidden = !logs;
    if (!logs) return;
    const lines = [...logs.values()].flatMap(log => log.lines);
    const needle = (filters.text ?? '').toLowerCase();
    const matches = ({ message, details, full }) =>
      [message, details, full].join(' ').toLowerCase().includes(needle);
    const found = lines.filter(matches);
    found.sort((a, b) => (a.timestamp > b.timestamp) - (a.timestamp < b.timestamp));
    const shown = new Map(found.slice(-SHOWN_LINES_MAX).map(line => [line.json, line]));
    table.show([...shown.values()].reverse().map(line => lineRow(line, filters)));
    const total = formatCount(lines.length, 'recent line');
    update(
      summary,
      needle ? `Found ${formatNumber(found.length)} among ${total}.` : `${total}.`,
      found.length > SHOWN_LINES_MAX && ` Showing the newest ${SHOWN_LINES_MAX}.`,
    );
    const missing = [...logs.values()].map(log => log.unreachable).filter(Boolean);
    update(notices, missing.map(line => el('p', {}, `${line.node}: ${line.message}`)));
  }

  /** Reads the new lines of one member into `target`, or those of all members if `name` is null. */
  async function read(target, name, query) {
    const parameters = { ...query, node: name, since: target.get(name)?.since, limit: LINES_MAX };
    const headers = { 'x-request-id': OWN_REQUEST_ID };
    const response = await request(`/v1/logs${encodeQuery(parameters)}`, { headers });
    const lines = response.text.split('\n').filter(Boolean).map(parseLine);
    for (const source of new Set(name ? [name] : lines.map(line => line.node))) {
      if (!target.has(source)) target.set(source, new MemberLog());
      target.get(source).add(lines.filter(line => name || line.node === source));
    }
  }

  function load() {
    controller?.abort();
    const { signal: loading } = (controller = childController(signal));
    const [target, query] = [new Map(), { level: filters.level, request_id: filters.request_id }];
    logs = null;
    table.show([]);
    render();
    update(failure);
    poll(loading, async () => {
      if (logs && !filters.follow) return;
      const isPerMember = logs && !filters.node && members.length > 0;
      let error;
      // One request at a time, because a node limits its log readers.
      for (const name of isPerMember ? members : [filters.node]) {
        await read(target, name, query).catch(caught => (error = caught));
        if (loading.aborted) return;
        if (error) break;
      }
      // A member that has just been removed is an invalid filter, but only until the next refresh.
      const advice = !(isPerMember && error?.status === 400) && PERMANENT_ERRORS[error?.status];
      const cause = error?.status === 429 ? 'Too many requests' : 'Cannot read the logs';
      update(failure, error && `${advice || `${cause}. Retrying.`} (${error.message})`);
      if (advice) controller.abort();
      if (!error) logs = target;
      // A removed member is no longer read, so its notice would never end.
      for (const [name, log] of target)
        if (isPerMember && !members.includes(name)) log.unreachable = null;
      render();
    });
  }

  function show(parameters) {
    const previous = filters;
    const names = ['level', 'node', 'request_id', 'text', 'follow'];
    filters = Object.fromEntries(names.map(name => [name, parameters.get(name)?.trim() || null]));
    if (names.slice(0, 3).some(name => filters[name] !== previous[name])) load();
    showNodes();
    render();
  }

  function apply() {
    show(new FormData(form));
    history.replaceState(history.state, '', link('logs', filters));
  }
  // The request ID is applied when it is complete, because each change is a request.
  level.oninput = node.oninput = text.oninput = follow.oninput = requestId.onchange = apply;
  const controls = row(
    field('Level', level),
    field('Node', node),
    field('Text', text),
    field('Request ID', requestId),
    button('Refresh', load),
    el('label', { className: 'switch' }, follow, 'Follow'),
  );
  const form = el('form', {}, controls);
  return {
    element: el('div', {}, form, failure, notices, summary, table.element),
    navigate(parameters) {
      show(parameters);
      for (const input of [level, text, requestId]) input.value = filters[input.name] ?? '';
      follow.checked = filters.follow !== null;
    },
    showCluster(cluster) {
      members = listNodes(cluster).map(member => member.name);
      showNodes();
    },
  };
}
