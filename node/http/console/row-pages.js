// Reads the rows of a table, one page at a time.

import { getText } from './api.js';
import { splitJson, splitRow, unquote } from './rows.js';

export const PAGE_ROWS_MAX = 1000;

/** Returns the page. Each row has its stored `key`, and the JSON of its `parts` and `fields`. */
export async function readPage(prefix, parameters) {
  const text = await getText(`/v1/tables/${encodeURIComponent(prefix)}`, { ...parameters, table: null });
  const rows = splitJson(new Map(splitJson(text)).get('items')).map(([, json]) => {
    const item = new Map(splitJson(json));
    const parts = item.has('primary_key') && splitJson(item.get('primary_key')).map(([, part]) => part);
    return { key: unquote(item.get('key')), parts, fields: splitRow(item.get('row')), bytes: json.length };
  });
  return { ...JSON.parse(text), items: null, rows };
}

/**
 * Reads consecutive pages until the last one, or until `isEnough` accepts the result so far. That has
 * the `rows`, the `next` page, and the numbers of `pages`, of `bytes` and of rows that were `scanned`.
 */
export async function scanPages(signal, prefix, query, isEnough) {
  const result = { rows: [], pages: 0, bytes: 0, scanned: 0, next: query.after };
  do {
    // An index has no history, so its pages cannot share a revision.
    const snapshot = result.pages > 0 && !query.index && { at: null, revision: result.revision };
    const page = await readPage(prefix, { ...query, ...snapshot, after: result.next, limit: PAGE_ROWS_MAX });
    result.rows.push(...page.rows);
    result.pages++;
    result.bytes += page.rows.reduce((sum, row) => sum + row.bytes, 0);
    result.scanned += page.scanned ?? page.rows.length;
    Object.assign(result, { next: page.next, revision: page.revision });
  } while (result.next !== null && !signal.aborted && !isEnough(result));
  return result;
}
