// Builds elements. Data from the store is always inserted as text, never as markup.

/** Creates an element with DOM properties. Skips null, undefined and false children. */
export function el(tag, properties = {}, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children.flat().filter(child => (child ?? false) !== false));
  return element;
}

export const span = (className, ...children) => el('span', { className }, ...children);
export const row = (...children) => el('div', { className: 'row' }, ...children);
export const field = (label, control) => el('label', {}, span('muted', label), control);
export const button = (label, onclick, className = '') =>
  el('button', { type: 'button', onclick, className }, label);

/** Replaces the children only if they differ, which preserves focus and text selections. */
export function update(element, ...children) {
  const next = [...el('div', {}, ...children).childNodes];
  const current = element.childNodes;
  if (next.length !== current.length || next.some((node, i) => !node.isEqualNode(current[i])))
    element.replaceChildren(...next);
}

// A click is lost if its target moves between press and release, so tables wait for the release.
let pointerReleased, release;
addEventListener('pointerdown', event => {
  release?.();
  if (event.button === 0) pointerReleased = new Promise(resolve => (release = resolve));
});
// Native menus and dialogs swallow `pointerup`, so other events also count as a release. The
// timeout lets the browser dispatch the click first.
for (const name of ['pointerup', 'pointercancel', 'pointermove', 'keydown', 'blur'])
  addEventListener(name, event => release && !event.buttons && setTimeout(release, 50));

/**
 * Creates a table that is updated in place. `show` takes rows of `{id, cells, className}`, and a
 * row keeps its element for as long as its ID is present. It optionally takes other headings.
 */
export function createTable(name, headings, emptyText) {
  const body = el('tbody');
  const renderHeadings = columns => el('tr', {}, columns.map(text => el('th', {}, text)));
  const head = el('thead', {}, renderHeadings(headings));
  const note = el('p', { className: 'muted' }, 'Loading…');
  const table = el('table', { className: name.toLowerCase() }, head, body);
  const element = el('section', { className: 'scroll', ariaLabel: name, tabIndex: 0 }, table, note);
  let shown = new Map();

  async function show(rows, columns = headings) {
    await pointerReleased;
    update(head, renderHeadings(columns));
    const hadFocus = body.contains(document.activeElement);
    const next = new Map(rows.map(({ id }) => [id, shown.get(id) ?? el('tr')]));
    for (const [id, tr] of shown) if (!next.has(id)) tr.remove();
    let cursor = body.firstChild;
    for (const { id, cells, className = '' } of rows) {
      const tr = Object.assign(next.get(id), { className });
      cells.forEach((cell, i) => update(tr.cells[i] ?? tr.insertCell(), cell));
      while (tr.cells.length > cells.length) tr.deleteCell(-1);
      if (tr === cursor) cursor = cursor.nextSibling;
      else body.insertBefore(tr, cursor);
    }
    shown = next;
    update(note, rows.length === 0 && emptyText);
    if (hadFocus && !body.contains(document.activeElement)) element.focus({ preventScroll: true });
  }
  return { element, show };
}

/** Returns links to the first and the next page. `href` maps an `after` value to a link. */
export const pageLinks = (after, next, href) => [
  after !== null && el('a', { href: href(null) }, 'First page'),
  next !== null && el('a', { href: href(next) }, 'Next page'),
];
