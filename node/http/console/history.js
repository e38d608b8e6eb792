// A key's past versions, newest first. The version before revision R is the key as it was at R - 1.

import { renderChange, renderDiff } from './diff.js';
import { button, el, row, span, update } from './dom.js';
import { formatContentType, formatExpiry } from './format.js';
import { readKey } from './kv.js';
import { downloadButton } from './value.js';

/** Number of versions per page. Only one page is in memory. */
const PAGE_VERSIONS = 10;

// The remaining time of a past TTL is measured from now, so it would mislead.
const describeExpiry = item =>
  item.session || item.expires_in_ms === null ? formatExpiry(item) : 'after a TTL';

function renderVersion(key, item, previous) {
  const title = el('h4', {}, `Revision ${item.revision}`);
  const isCompacted = !previous && item.revision !== item.created_revision;
  const note = `version ${item.version}${isCompacted ? ', compared with an empty value' : ''}`;
  const change = (name, describe) =>
    renderChange(name, previous && describe(previous), describe(item));
  return el(
    'article',
    {},
    row(title, span('muted', note), downloadButton(key, () => item.bytes)),
    change('Content type', version => formatContentType(version.content_type)),
    change('Expires', describeExpiry),
    renderDiff(previous?.bytes, item.bytes),
  );
}

/** Returns the version before `item` as `previous`, or the reason why there is none as `end`. */
async function readPrevious(key, item) {
  if (item.revision === item.created_revision)
    return { end: `The key was created at revision ${item.revision}.` };
  try {
    const previous = await readKey(key, { values: true, revision: item.revision - 1 });
    return previous ? { previous } : { end: 'The key has no earlier version.' };
  } catch (error) {
    if (error.problem?.code !== 'compacted') throw error;
    const oldest = error.problem.oldest_revision;
    return { end: `Earlier versions are compacted. The oldest retained revision is ${oldest}.` };
  }
}

/** Returns an element that loads the history. It starts at `stored` if the key was deleted. */
export function renderHistory(key, stored) {
  const heading = el('h3', { tabIndex: -1 }, 'History');
  const [versions, footer] = [el('div'), el('p')];
  const element = el('section', { className: 'history' }, heading, versions, footer);

  async function showPage(item) {
    versions.replaceChildren();
    update(footer, 'Loading…');
    try {
      item ??= (await readKey(key, { values: true })) ?? stored;
      for (let count = 0; count < PAGE_VERSIONS; count++) {
        const { previous, end } = await readPrevious(key, item);
        if (!element.isConnected) return;
        if (count === 0) heading.focus();
        versions.append(renderVersion(key, item, previous));
        if (end) return update(footer, end);
        item = previous;
      }
      footer.replaceChildren(button('Older versions', () => showPage(item)));
    } catch (error) {
      const message = span('bad', `Cannot read the history: ${error.message} `);
      footer.replaceChildren(message, button('Try again', () => showPage(item)));
    }
  }
  showPage(null);
  return element;
}
