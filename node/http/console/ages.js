// The Ages view: lists the names and one name's ages, appends, and offers the compute endpoints.
// Parameters: `name` is the open name, and `prefix` and `after` select the page of names.

import { getJson, isAddressable } from './api.js';
import { renderCompute } from './compute.js';
import { createTable, el, field, pageLinks, row, span, update } from './dom.js';
import { formatCount, formatName, formatNumber, fromSingleLine, toSingleLine } from './format.js';
import { childController, link, poll } from './page.js';
import { createWriter } from './writer.js';

const SHOWN_AGES_MAX = 100;
const PAGE_NAMES = 20;

const renderIntroduction = () => [
  el('h2', {}, 'Age lists'),
  el(
    'p',
    {},
    'Each name has a list of ages from 0 to 150. The lists are replicated to every node, and are ',
    'separate from the keys. ',
    [el('code', {}, 'PUT /age'), ' appends an age, and '],
    [el('code', {}, 'GET /age/{name}'), ' lists the ages in the order of their appends.'],
  ),
];

/** Creates one page of names. `href` returns the current link with some parameters changed. */
function createNames(signal, { prefix, after }, href) {
  const table = createTable('Names', ['Name', 'List length'], 'No matching names.');
  const pages = span('pages');
  poll(signal, async () => {
    const { items, next } = await getJson('/age', { prefix, after, limit: PAGE_NAMES });
    const nameLink = name => el('a', { className: 'name', href: href({ name }) }, formatName(name));
    const length = count => span('muted', `${formatNumber(count)} entr${count === 1 ? 'y' : 'ies'}`);
    const toRow = ({ name, count }) => ({ id: name, cells: [nameLink(name), length(count)] });
    table.show(items.map(toRow));
    update(pages, pageLinks(after, next, after => href({ after })));
  });
  return [table.element, row(pages)];
}

export function agesView(signal) {
  const name = el('input', { name: 'name', required: true, size: 12 });
  const age = el('input', { name: 'age', inputMode: 'numeric', size: 3 });
  const append = el('button', {}, 'Append');
  const inputs = row(field('Name', name), el('button', {}, 'List'), field('Age', age), append);
  const controls = el('fieldset', {}, inputs);
  const writer = createWriter(signal, controls);
  const result = el('div');
  const prefix = el('input', { name: 'prefix', size: 12 });
  const names = el('div');
  let linkedName = '';
  let place = {};
  let namesController;
  const href = changes => link('ages', { ...place, ...changes });

  function showNames(next) {
    const isSamePage = next.prefix === place.prefix && next.after === place.after;
    place = next;
    if (isSamePage) return;
    namesController?.abort();
    namesController = childController(signal);
    names.replaceChildren(...createNames(namesController.signal, place, href));
  }

  prefix.oninput = () => {
    showNames({ ...place, prefix: prefix.value.toWellFormed() || null, after: null });
    history.replaceState(history.state, '', href());
  };

  // A list has no size limit, so it is read on request instead of being polled.
  async function list(listed) {
    const table = createTable('Ages', ['Position', 'Age'], 'No ages for this name.');
    const note = el('p', { className: 'muted' });
    const heading = el('h2', { className: 'name' }, formatName(listed));
    result.replaceChildren(heading, note, table.element);
    try {
      if (!isAddressable(listed)) throw new Error('Browsers cannot read this name.');
      const ages = await getJson(`/age/${encodeURIComponent(listed)}`);
      const skipped = Math.max(0, ages.length - SHOWN_AGES_MAX);
      const total = formatCount(ages.length, 'age');
      update(note, skipped ? `The last ${SHOWN_AGES_MAX} of ${total}` : ages.length > 0 && total);
      const position = i => span('muted', `#${formatNumber(skipped + i + 1)}`);
      const toRow = ([, age], i) => ({ id: i, cells: [position(i), age] });
      table.show(ages.slice(skipped).map(toRow));
    } catch (error) {
      update(note, span('bad', error.message));
      table.element.remove();
    }
  }

  async function submit(event) {
    event.preventDefault();
    const exactName = fromSingleLine(name.value, linkedName).toWellFormed();
    const entry = { name: exactName, age: age.value.trim() };
    writer.say('');
    if (event.submitter === append) {
      const response = await writer.send({
        method: 'PUT',
        path: '/age',
        headers: { 'content-type': 'application/json' },
        body: JSON.stringify(entry),
        failure: 'Not appended',
      });
      if (signal.aborted) return;
      if (response) {
        age.value = '';
        writer.say(`Appended ${entry.age} to ${formatName(entry.name)}.`, 'good');
      }
    }
    place.name = entry.name;
    history.replaceState(history.state, '', href());
    list(entry.name);
  }

  const form = el('form', { onsubmit: submit }, controls);
  age.onkeydown = event => {
    if (event.key !== 'Enter') return;
    event.preventDefault();
    form.requestSubmit(append);
  };
  const index = el('div', {}, el('h2', {}, 'Names'), row(field('Prefix', prefix)), names);
  const columns = el('div', { className: 'age-lists' }, index, result);
  const lists = el('section', {}, renderIntroduction(), form, writer.element, columns);
  return {
    element: el('div', { className: 'halves' }, lists, renderCompute()),
    navigate(parameters) {
      const get = key => [key, parameters.get(key)];
      showNames(Object.fromEntries(['prefix', 'after', 'name'].map(get)));
      prefix.value = place.prefix ?? '';
      linkedName = place.name ?? '';
      name.value = toSingleLine(linkedName);
      if (linkedName) list(linkedName);
      else result.replaceChildren();
    },
  };
}
