// Shows the difference between two values, in bounded time and space.

import { el, span } from './dom.js';
import { escapeInvisible, formatCount } from './format.js';
import { decodeText, equalBytes } from './value.js';

/** Maximum size of the table for the longest common subsequence. */
const TABLE_CELLS_MAX = 1_000_000;
const SHOWN_LINES_MAX = 200;
const LINE_CHARACTERS_MAX = 240;

/** Returns the pairs of indexes at which the lines match, in order. */
function matchLines(a, b) {
  // Without matches, the diff is still correct but not minimal.
  if (a.length * b.length > TABLE_CELLS_MAX || !a.length || !b.length) return [];
  const width = b.length + 1;
  const common = new Uint16Array((a.length + 1) * width);
  const at = (i, j) => common[i * width + j];
  for (let i = a.length; i--; )
    for (let j = b.length; j--; )
      common[i * width + j] =
        a[i] === b[j] ? at(i + 1, j + 1) + 1 : Math.max(at(i + 1, j), at(i, j + 1));
  const matches = [];
  for (let i = 0, j = 0; i < a.length && j < b.length; ) {
    if (a[i] === b[j]) matches.push([i++, j++]);
    else if (at(i + 1, j) >= at(i, j + 1)) i++;
    else j++;
  }
  return matches;
}

function commonPrefixLength(a, b) {
  let length = 0;
  while (length < a.length && a[length] === b[length]) length++;
  return length;
}

/** Returns the runs of changed lines. `start` is the index in `a` of the first removed line. */
function findHunks(a, b) {
  const skipped = commonPrefixLength(a, b);
  [a, b] = [a.slice(skipped), b.slice(skipped)];
  const tail = commonPrefixLength(a.toReversed(), b.toReversed());
  [a, b] = [a.slice(0, a.length - tail), b.slice(0, b.length - tail)];
  const hunks = [];
  let [i, j] = [0, 0];
  for (const [nextI, nextJ] of [...matchLines(a, b), [a.length, b.length]]) {
    if (nextI > i || nextJ > j)
      hunks.push({ start: skipped + i, removed: a.slice(i, nextI), added: b.slice(j, nextJ) });
    [i, j] = [nextI + 1, nextJ + 1];
  }
  return hunks;
}

/** Shortens a long line to the part where it starts to differ from `other`. */
function clip(line, other = '') {
  if (line.length <= LINE_CHARACTERS_MAX) return line;
  const start = Math.max(0, commonPrefixLength(line, other) - 40);
  const end = start + LINE_CHARACTERS_MAX;
  return (start ? '…' : '') + line.slice(start, end) + (end < line.length ? '…' : '');
}

function renderLines(a, b) {
  const hunks = findHunks(a, b);
  const output = [];
  const print = (className, text) => output.push(span(className, `${escapeInvisible(text)}\n`));
  let omitted = 0;
  // The index in `a` of the first line that has not been printed.
  let next = 0;
  for (const [index, { start, removed, added }] of hunks.entries()) {
    if (output.length >= SHOWN_LINES_MAX) {
      omitted += removed.length + added.length;
      continue;
    }
    if (start - 1 > next) print('muted', `@ line ${start}`);
    if (start > next) print('', `  ${clip(a[start - 1])}`);
    for (const [className, sign, lines, others] of [
      ['bad', '-', removed, added],
      ['good', '+', added, removed],
    ]) {
      const shown = lines.slice(0, SHOWN_LINES_MAX / 2);
      shown.forEach((line, i) => print(className, `${sign} ${clip(line, others[i])}`));
      omitted += lines.length - shown.length;
    }
    next = start + removed.length;
    if (next < (hunks[index + 1]?.start ?? a.length)) print('', `  ${clip(a[next++])}`);
  }
  const note = `Not shown: ${formatCount(omitted, 'more changed line')}.`;
  return el('div', {}, el('pre', {}, output), omitted > 0 && el('p', { className: 'warn' }, note));
}

/** Returns an element that shows how the bytes changed. `before` is undefined for a new key. */
export function renderDiff(before, after) {
  if (before && equalBytes(before, after)) return el('p', {}, 'Value: unchanged');
  const versions = before ? [before, after] : [after];
  const texts = versions.map(decodeText);
  const sizes = versions.map(
    (bytes, i) => formatCount(bytes.length, 'byte') + (texts[i] === null ? ' (binary)' : ''),
  );
  // A final newline is shown, as an empty line, only if one version lacks it.
  const end = texts.every(text => text?.endsWith('\n')) ? -1 : undefined;
  const lines = text => (text ? text.slice(0, end).split('\n') : []);
  const hasLines = !texts.includes(null) && texts.some(Boolean);
  const diff = hasLines && renderLines(lines(texts.at(-2)), lines(texts.at(-1)));
  return el('div', {}, el('p', {}, `Value: ${sizes.join(' → ')}`), diff);
}

/** Returns a line such as "Content type: a → b", or false if there is no change. */
export const renderChange = (name, before, after) =>
  before !== after && el('p', {}, `${name}: `, before && `${before} → `, after);
