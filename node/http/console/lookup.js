// The form that selects the rows of a table: their order, the values to look up, a filter, and a time.

import { button, el, field, row, update } from './dom.js';
import { formatName } from './format.js';

/** Returns a field of an index without its cast. */
export const fieldPath = field => field.replace(/::\w+$/, '');

/** Returns the names of the key's parts, or of the fields of the index with this name. */
export const orderColumns = (table, index) =>
  table.indexes.find(({ name }) => name === index)?.fields.map(fieldPath) ??
  table.key.map(({ name }) => name);

const OPERATORS = {
  eq: '=', ne: '≠', lt: '<', le: '≤', gt: '>', ge: '≥', contains: 'contains', null: 'is null', not_null: 'is not null',
};
const NO_FILTER = { column: null, operator: null, value: null };

/** Returns the controls of the filter, and a function that reads their parameters. */
function createFilter(table, query) {
  const names = new Set([...table.key.map(({ name }) => name), ...table.columns, ...Object.keys(table.types ?? {})]);
  const choices = el('datalist', { id: 'filter-columns' }, [...names].map(value => el('option', { value })));
  // Rows may have more columns than the catalog.
  const column = el('input', { type: 'search', name: 'column', value: query.column ?? '', placeholder: 'Any column' });
  column.setAttribute('list', choices.id);
  const options = Object.entries(OPERATORS).map(([value, text]) => el('option', { value }, text));
  const operator = el('select', { name: 'operator' }, options);
  operator.value = query.operator ?? 'eq';
  const value = el('input', { type: 'search', name: 'value', value: query.value ?? '' });
  operator.oninput = () => (value.disabled = operator.value.endsWith('null'));
  operator.oninput();
  return {
    controls: [field('Filter by', column), choices, field('Condition', operator), field('Value', value)],
    read: () =>
      column.value || value.value
        ? { column: column.value || null, operator: operator.value, value: value.disabled ? null : value.value }
        : NO_FILTER,
  };
}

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
  const filter = createFilter(table, query);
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
    apply({ equal: values, start: bound(start), end: bound(end), at: time || null, ...filter.read() });
  }

  const cleared = { equal: [], start: null, end: null };
  order.oninput = () => apply({ ...cleared, index: order.value || null, at: order.value ? null : query.at });
  const isFiltered = query.equal.length > 0 || query.start || query.end || query.at || query.value || query.column;
  const controls = row(
    field('Look up and sort by', order),
    equal.map((control, position) => field(`${formatName(columns[position])} =`, control)),
    startField,
    endField,
  );
  const moreControls = row(
    filter.controls,
    field('As of (UTC)', at),
    el('button', { className: 'primary' }, 'Find'),
    Boolean(isFiltered) && button('Clear', () => apply({ ...cleared, ...NO_FILTER, at: null })),
  );
  const onsubmit = event => {
    event.preventDefault();
    submit();
  };
  labelBounds();
  return el('form', { className: 'lookup', onsubmit, oninput: labelBounds }, controls, moreControls, problem);
}
