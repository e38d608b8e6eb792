// Follows a live query that `hearth::sse` sends.
//
//   const stop = live('/topics/rust', { onResult: render, onStale: showWarning });
//
// onResult(value, position)  The page is current. `position` is a value for the header Hearth-Position.
// onStale(problem)           It no longer is, and the script reconnects. `problem.detail` has the reason.
//                            A response adds `problem.status`, and an error of Hearth `problem.code`.
//
// Other options, such as `headers`, go to `fetch`. Unlike `EventSource`, that can send a token, shows the
// status of a refusal, and tells a slow result from a dead connection.

// Three heartbeats.
const SILENCE_MS_MAX = 15_000;
const RETRY_MS_MIN = 500;
const RETRY_MS_MAX = 8_000;

export function live(url, { onResult, onStale = () => {}, signal, ...options }) {
  let connection;
  let timer;
  let isStopped = false;
  let retryMs = RETRY_MS_MIN;

  // An exception of the page is no failure of the connection.
  function call(callback, ...values) {
    try {
      if (!isStopped) callback(...values);
    } catch (error) {
      reportError(error);
    }
  }

  function expectData() {
    clearTimeout(timer);
    timer = setTimeout(() => connection.abort(new Error('the server is silent')), SILENCE_MS_MAX);
  }

  // Returns the problem that ended the stream.
  async function read() {
    const headers = new Headers(options.headers);
    headers.set('Accept', 'text/event-stream');
    expectData();
    const response = await fetch(url, { cache: 'no-store', ...options, headers, signal: connection.signal });
    if (!response.ok || !response.headers.get('Content-Type')?.startsWith('text/event-stream')) {
      const problem = await response.json().catch(() => null);
      return { status: response.status, detail: 'the response is no event stream', ...problem };
    }
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let rest = '';
    for (;;) {
      const { value: text, done } = await reader.read();
      if (done) return { detail: 'the stream has ended' };
      expectData();
      const events = (rest + text).split('\n\n');
      rest = events.pop();
      for (const event of events) {
        const field = name => event.split('\n').find(line => line.startsWith(`${name}: `))?.slice(name.length + 2);
        if (field('event') === 'error') return JSON.parse(field('data'));
        if (!field('event')) call(onResult, JSON.parse(field('data')), field('id'));
      }
    }
  }

  async function connect() {
    connection = new AbortController();
    const startedAt = Date.now();
    const problem = await read().catch(error => ({ detail: error.message }));
    connection.abort();
    clearTimeout(timer);
    call(onStale, problem);
    if (isStopped) return;
    retryMs = Date.now() - startedAt > RETRY_MS_MAX ? RETRY_MS_MIN : Math.min(2 * retryMs, RETRY_MS_MAX);
    // The pages of a node that has died must not all return at once.
    timer = setTimeout(connect, retryMs * (0.5 + Math.random() / 2));
  }

  function stop() {
    isStopped = true;
    clearTimeout(timer);
    connection?.abort();
  }

  signal?.addEventListener('abort', stop);
  if (!signal?.aborted) connect();
  return stop;
}
