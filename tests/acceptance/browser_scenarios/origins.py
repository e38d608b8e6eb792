"""The cross-origin protections and the API documentation page.

A cross-origin page and a DNS rebinding page attack a node on loopback. They send every API request
with every method and media type, and also use forms, images and scripts. They must not be able to
read or change any data. A page from an origin in http.cors_origins must work.
"""

import http.server
import json
import socket
import socketserver
import threading

from etcd_scenarios.sandbox import ensure, ensure_equal

from .client import Console

SECRET = "swordfish"
# Valid request bodies, so that a request can fail only because of its origin.
BODIES = {
    "/age": {"name": "Ada", "age": 99},
    "/v1/txn": {"then": [{"op": "put", "key": "secret", "text": "changed"}]},
    "/v1/batch": {"operations": [{"op": "put", "key": "secret", "text": "changed"}]},
    "/v1/cluster/members": {"name": "n2"},
    "/v1/cluster/members/{member}/address": {"http": "127.0.0.1:1"},
    "/v1/tokens": {"name": "mine", "role": "admin"},
}
PARAMETERS = {
    "{index}": "a:by:b", "{table}": "a",
    "{key}": "secret", "{name}": "Ada", "{member}": "n1", "{token}": "mine", "{id}": "1",
    "{file}": "main.js",
}

# Sends every request and returns whatever the page could read from each response.
ATTACK = """(async (node, requests) => {
  const types = [undefined, 'text/plain', 'application/json',
    'application/x-www-form-urlencoded', 'multipart/form-data'];
  const send = async (method, path, body, type, mode) => {
    // A streaming response never ends.
    const abort = new AbortController();
    const headers = type ? { 'content-type': type } : {};
    try {
      const response = await fetch(node + path,
        { method, body, headers, mode, signal: abort.signal });
      return response.type === 'opaque' ? null : response.status + ' ' + await response.text();
    } catch { return null; } finally { abort.abort(); }
  };
  const results = {};
  for (const [method, path, body] of requests)
    for (const type of body === undefined ? [undefined] : types)
      for (const mode of ['cors', 'no-cors'])
        results[[method, path, type, mode].join(' ')] = await send(method, path, body, type, mode);

  const load = (tag, attributes) => new Promise(done => {
    const element = Object.assign(document.createElement(tag), attributes,
      { onload: done, onerror: done });
    document.body.append(element);
  });
  await load('img', { src: node + '/local_program' });
  await load('iframe', { src: node + '/local_program' });
  await load('script', { src: node + '/v1/kv/secret' });
  results['value loaded as a script'] = window.leaked ?? null;

  // A text/plain form sends name=value, so split the JSON at an equals sign.
  const [before, after] =
    JSON.stringify({ then: [{ op: 'put', key: 'secret', text: '=' }] }).split('=');
  const enctypes = ['text/plain', 'application/x-www-form-urlencoded', 'multipart/form-data'];
  for (const enctype of enctypes) {
    const frame = document.createElement('iframe');
    frame.name = enctype;
    document.body.append(frame);
    const form = Object.assign(document.createElement('form'),
      { method: 'post', action: node + '/v1/txn', enctype, target: enctype });
    form.append(Object.assign(document.createElement('input'), { name: before, value: after }));
    document.body.append(form);
    const responded = new Promise(done => frame.onload = done);
    form.submit();
    await responded;
  }
  return results;
})"""

# Uses the API from an allowed origin: opens a watch, sends a write that needs a preflight, and
# waits for its event.
USE_API = """(async node => {
  const events = new EventSource(node + '/v1/watch?prefix=from-a-page');
  const next = name => new Promise((done, failed) => {
    events.addEventListener(name, done);
    events.addEventListener('error', () => failed(new Error('the stream ended')));
  });
  const put = next('put');
  await next('open');
  const response = await fetch(node + '/v1/kv/from-a-page', {
    method: 'PUT', body: 'hello',
    headers: { 'content-type': 'text/plain', 'if-none-match': '*' } });
  const event = JSON.parse((await put).data);
  events.close();
  const value = await fetch(node + '/v1/kv/from-a-page');
  return [response.status, event.key, await value.text(),
    value.headers.get('etag') === response.headers.get('etag')];
})"""

# Fills in and submits the form for one operation on the documentation page.
SUBMIT_DOCS_FORM = """(async (path, key, value) => {
  const entry = [...document.querySelectorAll('details')].find(entry =>
    entry.querySelector('summary').textContent.startsWith('put' + path));
  entry.open = true;
  entry.querySelector('input').value = key;
  entry.querySelector('textarea').value = value;
  const out = entry.querySelector('button + pre');
  const responded = new Promise(done => new MutationObserver(() =>
    out.textContent.includes('hearth-revision') && done()).observe(out, { childList: true }));
  entry.querySelector('button').click();
  await responded;
  return out.textContent;
})"""


class Site(http.server.BaseHTTPRequestHandler):
    """Serves an empty page, into which the checks inject their scripts."""

    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(b"<!doctype html><title>a page</title><body>")

    def log_message(self, *_):
        pass


class RebindingProxy(socketserver.BaseRequestHandler):
    """Simulates DNS rebinding: serves the attacker's page and proxies all else to the node."""

    node_address = None

    def handle(self):
        peeked = self.request.recv(1 << 16, socket.MSG_PEEK)
        if peeked.startswith(b"GET /page "):
            Site(self.request, self.client_address, self.server)
            return
        with socket.create_connection(self.node_address) as node:
            reverse = threading.Thread(target=relay, args=(node, self.request))
            reverse.start()
            relay(self.request, node)
            reverse.join()


def relay(source, target):
    try:
        while data := source.recv(1 << 16):
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)
    except OSError:
        # The peer closed the connection.
        pass


def serve(handler, address):
    host, port = address.split(":")
    socketserver.ThreadingTCPServer.allow_reuse_address = True
    server = socketserver.ThreadingTCPServer((host, int(port)), handler)
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return port


def all_requests(document):
    """Yields a request for every API operation, with a body if the method allows one."""
    for template, operations in document["paths"].items():
        path = template
        for parameter, value in PARAMETERS.items():
            path = path.replace(parameter, value)
        ensure("{" not in path, f"PARAMETERS has no value for {template}")
        for method in operations:
            if method in ("get", "head", "options"):
                yield method.upper(), path
            else:
                yield method.upper(), path, json.dumps(BODIES.get(template, {}))
    yield "DELETE", "/v1/kv?prefix=", ""
    yield "GET", "/v1/kv?values=true"


def check(sandbox, browser):
    site_port = serve(Site, sandbox.address())
    allowed_origin = f"http://app.example:{site_port}"
    program_marker = sandbox.directory / "ran"
    node = Console(
        sandbox, "origins", "--http-cors-origins", allowed_origin,
        "--compute-local-program-path", "/usr/bin/touch",
        f"--compute-local-program-args={program_marker}",
        "--log-format", "json", "--log-level", "info,hearthdb_server::http=debug",
    )
    node_url = f"http://{node.address}"
    RebindingProxy.node_address = (sandbox.host, node.port)
    serve(RebindingProxy, browser.rebinding_address)

    def snapshot():
        """Returns all state that an attacking page could change."""
        paths = "/v1/kv?values=true", "/v1/tokens", "/v1/sessions"
        members = node.call("GET", "/v1/cluster")["members"]
        return (
            [json.loads(node.request("GET", path)[1]).get("items") for path in paths],
            node.call("GET", "/age/Ada"),
            [(member["name"], member["http"], member["role"]) for member in members],
            program_marker.exists(),
        )

    def count_responses(status):
        # The last line may be incomplete.
        lines = map(json.loads, sandbox.log("origins").rpartition("\n")[0].splitlines())
        count = sum(line.get("status") == status for line in lines)
        ensure(count > 0, "no request reached the node")
        return count

    node.put("secret", f"window.leaked = '{SECRET}'", "text/javascript")
    node.call("PUT", "/age", {"name": "Ada", "age": 36})
    requests = list(all_requests(node.call("GET", "/openapi.json")))
    before = snapshot()

    results = browser.open(f"http://evil.example:{site_port}/page").run(ATTACK, node_url, requests)
    leaked = {attempt: text for attempt, text in results.items() if text is not None}
    ensure(not leaked, f"a cross-origin page read {leaked}")
    ensure_equal("the state after a cross-origin page", before, snapshot())
    sandbox.passed(
        f"cross-origin page: {len(results)} requests, {count_responses(403)} rejected, "
        "nothing read or changed"
    )

    results = browser.open(f"http://rebound.example:{node.port}/page").run(ATTACK, "", requests)
    # The CORS layer answers OPTIONS before the host is checked, with an empty body.
    leaked = {
        attempt: text
        for attempt, text in results.items()
        if text and not text.startswith("421 ") or SECRET in str(text)
        if not (attempt.startswith("OPTIONS ") and text == "200 ")
    }
    ensure(not leaked, f"a DNS rebinding page read {leaked}")
    ensure_equal("the state after a DNS rebinding page", before, snapshot())
    sandbox.passed(f"DNS rebinding page: {count_responses(421)} requests rejected, nothing changed")

    result = browser.open(f"{allowed_origin}/page").run(USE_API, node_url)
    ensure_equal("the allowed origin's result", [201, "from-a-page", "hello", True], result)
    sandbox.passed("a page from an allowed origin can write, read and watch")

    page = browser.open(f"{node_url}/docs")
    page.wait("() => document.querySelectorAll('details').length > 10")
    output = page.run(SUBMIT_DOCS_FORM, "/v1/kv/{key}", "from the page", "hello")
    ensure("201 Created" in output, f"the documentation page: {output}")
    sandbox.passed("the documentation page shows the API and submits a request")
