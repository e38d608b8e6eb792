// Sends requests to the address that served the page. Behind a load balancer, each request may
// reach another node.
//
// The console polls and never opens a stream. Over HTTP/1.1, all tabs of a browser share six
// connections to a node, so six streams would block every other request.

const TIMEOUT_MS = 20_000;
/** Maximum length of a plain-text error that is shown. */
const REASON_LENGTH_MAX = 500;
const AUTHORIZATION_ITEM = 'hearth-authorization';
/** The routes that have the parameter `consistency`, and those that always need a leader. */
const LOCAL_PATHS = /^\/(age|v1\/(kv|tables|indexes))/;
const LEADER_PATHS = /^\/v1\/(changes|history|locks|sessions)/;

/** Returns the value of the Authorization header, which is empty before a login. */
export const getAuthorization = () => sessionStorage.getItem(AUTHORIZATION_ITEM) ?? '';

/** `secret` is the password of `user`, or a token if there is no user. */
export function setCredentials(user, secret) {
  const pair = btoa(String.fromCharCode(...new TextEncoder().encode(`${user}:${secret}`)));
  // A header must be ASCII. The encoding changes no valid token.
  const bearer = secret && `Bearer ${encodeURI(secret.trim())}`;
  sessionStorage.setItem(AUTHORIZATION_ITEM, user ? `Basic ${pair}` : bearer);
}

/** A failed request. `status` is 0 without a response. `problem` is empty unless a node sent it. */
export class ApiError extends Error {
  constructor(message, status, problem = {}) {
    super(message);
    Object.assign(this, { status, problem });
  }
}

/**
 * Returns the response's `headers` and its body as `text`, or throws an ApiError. A denied request
 * also fires `accessdenied` on the window.
 */
export async function request(
  path,
  { authorization = getAuthorization(), headers = {}, timeoutMs = TIMEOUT_MS, signal, ...options } = {},
) {
  let response, text;
  try {
    response = await fetch(path, {
      ...options,
      headers: authorization ? { ...headers, authorization } : headers,
      cache: 'no-store',
      // A redirect to a proxy's login page must not pass for a successful write.
      redirect: 'error',
      signal: AbortSignal.any([AbortSignal.timeout(timeoutMs), ...(signal ? [signal] : [])]),
    });
    text = await response.text();
  } catch {
    throw new ApiError('The server is not responding.', 0);
  }
  if (response.ok) return { headers: response.headers, text };
  if ([401, 403].includes(response.status)) dispatchEvent(new Event('accessdenied'));
  const type = response.headers.get('content-type') ?? '';
  const problem = type === 'application/problem+json' ? JSON.parse(text) : {};
  const reason = type.startsWith('text/plain') && text.trim().slice(0, REASON_LENGTH_MAX);
  const message = problem.detail ?? (reason || `HTTP status ${response.status}`);
  throw new ApiError(message, response.status, problem);
}

/**
 * Encodes parameters, without those that are null or undefined. An array repeats its parameter.
 * Slashes stay readable.
 */
export function encodeQuery(parameters) {
  const pairs = Object.entries(parameters).flatMap(([name, values]) =>
    [values ?? []].flat().map(value => [name, value]),
  );
  const query = String(new URLSearchParams(pairs)).replaceAll('%2F', '/');
  return query && `?${query}`;
}

/** Whether reads use the node's own copy, and a controller that is aborted when that changes. */
let readMode = { isLocal: false, controller: new AbortController() };

/** Without a leader, a linearizable read would only wait. Pending reads start again. */
export function setLocalReads(isLocal) {
  if (isLocal === readMode.isLocal) return;
  const { controller } = readMode;
  readMode = { isLocal, controller: new AbortController() };
  controller.abort();
}

/** Returns the body of a GET. */
export async function getText(path, parameters = {}, options = {}) {
  const needsLeader = LEADER_PATHS.test(path) || parameters.at;
  if (!needsLeader && !LOCAL_PATHS.test(path))
    return (await request(path + encodeQuery(parameters), options)).text;
  for (;;) {
    const { isLocal, controller } = readMode;
    if (isLocal && needsLeader) throw new ApiError('This is unavailable without a leader.', 400);
    const query = encodeQuery({ ...parameters, consistency: isLocal ? 'local' : null });
    try {
      return (await request(path + query, { ...options, signal: controller.signal })).text;
    } catch (error) {
      if (!controller.signal.aborted) throw error;
    }
  }
}

/** Reads JSON. Session IDs become strings, because etcd clients choose IDs above 2^53. */
export async function getJson(path, parameters = {}, options = {}) {
  const text = await getText(path, parameters, options);
  return JSON.parse(text.replace(/"(session|next)":(\d+)/g, '"$1":"$2"'));
}

/** Paths must be UTF-8, and browsers remove the segments `.` and `..`, even if percent-encoded. */
export const isAddressable = name => name !== '.' && name !== '..' && name.isWellFormed();
