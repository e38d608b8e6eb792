// The form that selects the rows of a table: their order, the values to look up, and a time.

import { button, el, field, row, update } from './dom.js';
import { formatName } from './format.js';

/** Returns a field of an index without its cast. */
export const fieldPath = field => field.replace(/::\w+$/, '');

/** Returns the names of the key's parts, or of the fields of the index with this name. */
export const orderColumns = (table, index) =>
  table.indexes.find(({ name }) => name === index)?.fields.map(fieldPath) ??
  table.key.map(({ name }) => name);

function renderOption({ name, fields, state }) {
  const text = formatName(fields.join(', ')) + (state === 'ready' ? '' : ` (${state})`);
  return el('option', { value: name, disabled: state !== 'ready' }, text);
}

/** Returns a form that shows `query`, and passes its changes to `apply`. */
export function createLookup(table, query, apply) {
  const keyOption = el('option', { value: '' }, `${orderColumns(table).join(', ')} (key)`);
  const order = el('select', { name: 'index' }, keyOption, table.indexes.map(renderOption));
  order.value = query.index ?? '';
  const input = (name, value) => el('input', { type: 'search', name, value: value ?? '' });
  const columns = orderColumns(table, query.index);
  const equal = columns.map((_, position) => input(`equal${position}`, query.equal[position]));
  const [start, end] = [input('start', query.start), input('end', query.end)];
  const at = el('input', { type: 'datetime-local', name: 'at', step: 1 });
  if (query.index) Object.assign(at, { disabled: true, title: 'An index has no history.' });
  at.value = query.at?.replace(/Z$/, '') ?? '';
  const [startField, endField] = [field('', start), field('', end)];
  const problem = el('p', { className: 'bad' });
  const leadingValues = () => {
    const values = equal.map(({ value }) => value);
    return values.includes('') ? values.slice(0, values.indexOf('')) : values;
  };

  // The bounds apply to the first column that has no value.
  function labelBounds() {
    const next = columns[leadingValues().length];
    startField.hidden = endField.hidden = next === undefined;
    update(startField.firstChild, `${formatName(next ?? '')} ≥`);
    update(endField.firstChild, `${formatName(next ?? '')} <`);
  }

  function submit() {
    const values = leadingValues();
    if (equal.slice(values.length).some(({ value }) => value))
      return update(problem, `Enter ${formatName(columns[values.length])} too, or choose another order.`);
    update(problem);
    const bound = ({ value }) => (!startField.hidden && value) || null;
    // The field omits seconds that are zero.
    const time = at.value && `${at.value.length === 16 ? `${at.value}:00` : at.value}Z`;
    apply({ equal: values, start: bound(start), end: bound(end), at: time || null });
  }

  const cleared = { equal: [], start: null, end: null };
  order.oninput = () => apply({ ...cleared, index: order.value || null, at: order.value ? null : query.at });
  const isFiltered = query.equal.length > 0 || query.start || query.end || query.at;
  const controls = row(
    field('Look up and sort by', order),
    equal.map((control, position) => field(`${formatName(columns[position])} =`, control)),
    startField,
    endField,
    field('As of (UTC)', at),
    el('button', { className: 'primary' }, 'Find'),
    Boolean(isFiltered) && button('Clear', () => apply({ ...cleared, at: null })),
  );
  const onsubmit = event => {
    event.preventDefault();
    submit();
  };
  labelBounds();
  return el('form', { className: 'lookup', onsubmit, oninput: labelBounds }, controls, problem);
}
