// The Runbook view: the pages of the manual that the node embeds. Parameters: `page` and `section`.
//
// It renders only the Markdown that those pages use, and flattens nested lists.

import { request } from './api.js';
import { el, row, span } from './dom.js';
import { link } from './page.js';

/** The title of each file in `runbooks`, which links to the page of that name in `docs/operations`. */
const PAGES = new Map([
  ['backups', 'Backups and recovery'],
  ['alerts', 'Alerts'],
  ['cluster', 'Cluster'],
  ['compose', 'Compose'],
]);
/** A fenced block, or the lines up to the next blank line, fence or list item. */
const BLOCK = /^ *```[^]*?^ *```|^.+(?:\n(?! *(?:```|- |\d+\. )).+)*/gm;
const INLINE = /(`[^`]+`|\*\*[^*]+\*\*|\[[^\]]+\]\([^)]+\))/;

function renderLink(label, target, page) {
  if (/^https?:/.test(target)) return el('a', { href: target, rel: 'noreferrer' }, label);
  const { pathname, hash } = new URL(target, `file:///docs/operations/${page}.md`);
  const name = /([^/]+)\.md$/.exec(pathname)?.[1];
  if (!PAGES.has(name)) return span('', label, span('muted', ` (${pathname.slice(1)})`));
  return el('a', { href: link('runbook', { page: name, section: hash.slice(1) || null }) }, label);
}

const renderInline = (text, page) =>
  text.replace(/\s*\n\s*/g, ' ').split(INLINE).map((part, i) => {
    if (i % 2 === 0) return part;
    if (part[0] === '`') return el('code', {}, part.slice(1, -1));
    if (part[0] === '*') return el('b', {}, renderInline(part.slice(2, -2), page));
    const [label, target] = part.slice(1, -1).split('](');
    return renderLink(renderInline(label, page), target, page);
  });

function renderBlock(block, page) {
  const [start, marker = ''] = /^ *(```|\||#+ |- |\d+\. )?/.exec(block);
  const [lines, text] = [block.split('\n'), block.slice(start.length)];
  if (marker === '```')
    return el('pre', {}, lines.slice(1, -1).map(it => it.slice(start.indexOf('`'))).join('\n'));
  if (marker === '|') {
    const cells = line => line.split(/(?<!\\)\|/).slice(1, -1).map(it => it.replaceAll('\\|', '|'));
    const toRow = (line, i) =>
      el('tr', {}, cells(line).map(cell => el(i ? 'td' : 'th', {}, renderInline(cell, page))));
    return el('div', { className: 'scroll' }, el('table', {}, lines.toSpliced(1, 1).map(toRow)));
  }
  const content = renderInline(text, page);
  if (marker[0] === '#') {
    const id = `section-${text.toLowerCase().replace(/[^\w -]/g, '').replaceAll(' ', '-')}`;
    return el(`h${marker.length}`, { id }, content);
  }
  if (!marker) return el('p', {}, content);
  return el(marker === '- ' ? 'ul' : 'ol', { start: parseInt(marker) }, el('li', {}, content));
}

export function runbookView() {
  const element = el('div', { className: 'runbook' });
  const pages = [...PAGES].map(([page, title]) => renderLink(title, '', page));

  async function navigate(parameters) {
    const page = PAGES.has(parameters.get('page')) ? parameters.get('page') : 'backups';
    const article = el('article');
    element.replaceChildren(row(pages), article);
    try {
      const { text } = await request(`/console/${page}.txt`);
      article.append(...text.match(BLOCK).map(block => renderBlock(block, page)));
      const section = document.getElementById(`section-${parameters.get('section')}`);
      (section ?? document.body).scrollIntoView();
    } catch (error) {
      const advice = `Read docs/operations/${page}.md in the source tree.`;
      article.append(span('bad', `Cannot load the runbook: ${error.message} ${advice}`));
    }
  }
  return { element, navigate };
}
