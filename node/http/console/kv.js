// Lists, searches and reads keys, and describes writes to them.

import { encodeQuery, getJson } from './api.js';
import { decodeBase64, textPrefix, toBase64, toByteString, toName } from './names.js';

const PAGE_KEYS_MAX = 1000;
/** Maximum number of requests for one page of search results. */
const SEARCH_PAGES_MAX = 50;
const INTERNAL_PREFIX = '\0hearth/';

const CONFLICT = {
  precondition_failed:
    'the key has changed since it was loaded. Copy any edits that you need, then reload it.',
};

/** Returns the `after` value for a key, like `to_cursor` in `node/http/src/api/list.rs`. */
function toCursor(key) {
  if (key.isWellFormed()) return key;
  const encoded = toBase64(key).replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '');
  return `${INTERNAL_PREFIX}base64/${encoded}`;
}

/** Returns a page of `GET /v1/kv`, with exact names as its `prefixes` and its items' `key`. */
export async function listKeys(prefix, parameters) {
  if (!prefix.isWellFormed()) return listBinaryPrefix(prefix, parameters);
  const { items, prefixes = [], ...page } = await getJson('/v1/kv', { prefix, ...parameters });
  return {
    ...page,
    items: items.map(item => ({ ...item, key: toName(item.key, item.key_base64) })),
    prefixes: prefixes.map(item => toName(item.prefix, item.prefix_base64)),
  };
}

/** Only `after` can hold bytes, so this lists from the key before the prefix, without folders. */
async function listBinaryPrefix(prefix, { after, revision, limit, values }) {
  // The text part keeps the request within a token's prefixes.
  const scope = INTERNAL_PREFIX.startsWith(textPrefix(prefix)) ? '' : textPrefix(prefix);
  if (!after) {
    const backwards = { after: toCursor(prefix), reverse: true, limit: 1, revision };
    const before = await listKeys(scope, backwards);
    after = before.items[0] && toCursor(before.items[0].key);
    revision = before.revision;
  }
  const page = await listKeys(scope, { after, revision, limit, values });
  const items = page.items.filter(({ key }) => toByteString(key).startsWith(toByteString(prefix)));
  return { ...page, items, next: items.length < page.items.length ? null : page.next };
}

/**
 * Returns a page of the keys that contain `text` after `prefix`, ignoring case, and the number of
 * keys that were `searched`. The page may be short, or empty, although it has a `next`.
 */
export async function searchKeys(signal, prefix, text, { after, limit }) {
  const found = { items: [], prefixes: [], searched: 0, next: after };
  for (let pages = 0; pages < SEARCH_PAGES_MAX && !signal.aborted; pages++) {
    const page = await listKeys(prefix, { after: found.next, limit: PAGE_KEYS_MAX });
    for (const item of page.items) {
      if (found.items.length === limit) return { ...found, next: toCursor(found.items.at(-1).key) };
      const name = item.key.slice(prefix.length).toLowerCase();
      if (name.includes(text.toLowerCase())) found.items.push(item);
      found.searched++;
    }
    found.next = page.next;
    if (page.next === null) break;
  }
  return found;
}

/**
 * Returns the list item of `key`, or null if the key does not exist. With `values: true`, the item
 * has the value as `bytes`. A `revision` reads the past.
 *
 * `GET /v1/kv/{key}` is not used, because it substitutes a default for a missing content type.
 */
export async function readKey(key, parameters = {}) {
  const [item] = (await listKeys(key, { limit: 1, ...parameters })).items;
  if (item?.key !== key) return null;
  const { value, ...metadata } = item;
  const bytes = parameters.values && decodeBase64(value);
  return { ...metadata, bytes };
}

const keyPath = key => `/v1/kv/${encodeURIComponent(key)}`;
const precondition = stored =>
  stored ? { 'if-match': `"${stored.revision}"` } : { 'if-none-match': '*' };

/**
 * Returns a put that succeeds only if the key is still as in `stored`, a result of `readKey`.
 * The draft's `expiry` is 'keep', 'never' or 'ttl'.
 */
export function putKey(key, stored, { bytes, contentType, expiry, ttl }) {
  const expires = stored && (stored.session || stored.expires_in_ms !== null);
  const query = encodeQuery({
    keep_expiry: expiry === 'keep' && expires ? true : null,
    ttl: expiry === 'ttl' ? ttl : null,
  });
  return {
    method: 'PUT',
    path: keyPath(key) + query,
    // The body is bytes, because `fetch` would add a content type for a string.
    body: bytes,
    headers: { ...precondition(stored), ...(contentType && { 'content-type': contentType }) },
    failure: 'Not written',
    explanations: CONFLICT,
  };
}

/** Returns a delete that succeeds only if the key is still as in `stored`. */
export const deleteKey = (key, stored) => ({
  method: 'DELETE',
  path: keyPath(key),
  headers: precondition(stored),
  failure: 'Not deleted',
  explanations: CONFLICT,
});
