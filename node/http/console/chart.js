// Draws the samples as a line chart. The labels are HTML, so they keep their size at any width.

import { el, span } from './dom.js';
import { GAP_MS, samples } from './samples.js';

/** Number of `.series-N` classes in the style sheet. */
const COLOURS = 5;

const formatValue = value => value?.toLocaleString('en', { maximumSignificantDigits: 3 }) ?? '–';

function svg(tag, attributes, ...children) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

/** Rounds up to a number whose half also makes a short label. */
function axisMax(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * [1, 2, 4, 6, 8, 10].find(factor => factor * power >= value);
}

/** Returns a chart of `series`: pairs of a name and a function from a sample to its value. */
export function renderChart(title, unit, series) {
  const latest = samples.at(-1);
  const minutes = Math.max(1, Math.ceil((latest.atMs - samples[0].atMs) / 60_000));
  const values = series.map(([, read]) => samples.map(sample => read(sample) ?? null));
  const max = axisMax(Math.max(2, ...values.flat()));
  const toSegment = (value, i, all) => {
    if (value === null) return '';
    const x = 100 - (100 * (latest.atMs - samples[i].atMs)) / (minutes * 60_000);
    const point = `${x.toFixed(2)} ${(100 - (100 * value) / max).toFixed(2)}`;
    const follows = i > 0 && all[i - 1] !== null && samples[i].atMs - samples[i - 1].atMs <= GAP_MS;
    // The empty line makes an isolated sample visible as a dot.
    return follows ? `L${point}` : `M${point}h0`;
  };
  const colour = i => `series-${i % COLOURS}`;
  const plot = svg(
    'svg',
    { viewBox: '0 0 100 100', preserveAspectRatio: 'none', 'aria-hidden': true },
    svg('path', { class: 'grid', d: 'M0 0h100M0 50h100M0 100h100' }),
    ...values.map((line, i) => svg('path', { class: colour(i), d: line.map(toSegment).join('') })),
  );
  const axis = (name, labels) => span(`${name} muted`, labels.map(label => span('', label)));
  const legend = series.map(([name, read], i) =>
    span(colour(i), `${name} `, el('b', {}, formatValue(read(latest)))),
  );
  return el(
    'figure',
    {},
    el('figcaption', {}, el('b', {}, title), ' ', span('muted', unit), span('legend', legend)),
    axis('y-axis', [max, max / 2, 0].map(formatValue)),
    plot,
    axis('x-axis', [`${minutes} min ago`, 'now']),
  );
}
