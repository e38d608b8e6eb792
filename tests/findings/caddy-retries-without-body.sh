#!/usr/bin/env bash
# Which body does Caddy send when it retries a PUT that `lb_retry_match` allows it to retry?
#
# Expected:     the original body, or no retry if Caddy no longer has that body.
# Actual:       an empty body. If the client used chunked encoding, the retry is a valid PUT of zero
#               bytes, and the client receives its 200. `request_buffers` restores the body.
# Consequence:  allowing retries of PUT because it is idempotent can replace a value with an empty
#               one and report success.
# Source:       https://caddyserver.com/docs/caddyfile/directives/reverse_proxy#lb_retry_match
# Versions:     Caddy 2.11.2 (conda-forge).
# Output:       default: status 200, the server received [b'value', b'']
#               request_buffers 1MB: status 200, the server received [b'value', b'value']
#
# Needs micromamba and python3. Writes only to a temporary directory and the package cache. Exit
# status: 0 if the behaviour is unchanged, 1 if it has changed, 2 if it cannot be tested.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --quiet --yes --prefix "$dir/env" --override-channels --channel conda-forge \
  caddy=2.11.2 >log 2>&1 || { tail -1 log >&2; exit 2; }

XDG_CONFIG_HOME=$dir XDG_DATA_HOME=$dir python3 - <<'PYTHON'
import http.client, http.server, pathlib, socket, subprocess, sys, threading, time

bodies = []

class Server(http.server.BaseHTTPRequestHandler):
    """Closes the connection instead of responding to the first request."""

    def do_PUT(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.headers["Transfer-Encoding"] == "chunked":
            while size := int(self.rfile.readline(), 16):
                body += self.rfile.read(size + 2)[:-2]
            self.rfile.readline()
        bodies.append(body)
        if len(bodies) > 1:
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Server)
threading.Thread(target=server.serve_forever, daemon=True).start()

def put(setting):
    bodies.clear()
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    pathlib.Path("Caddyfile").write_text(f"""{{
        admin off
    }}
    http://127.0.0.1:{port} {{
        bind 127.0.0.1
        reverse_proxy 127.0.0.1:{server.server_port} {{
            lb_retries 1
            lb_retry_match {{
                method PUT
            }}
            {setting}
        }}
    }}""")
    caddy = subprocess.Popen(["env/bin/caddy", "run"], stderr=subprocess.DEVNULL)
    try:
        for _ in range(300):
            client = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
            try:
                client.request("PUT", "/key", iter([b"value"]))
                break
            except ConnectionRefusedError:
                time.sleep(0.1)
        else:
            sys.exit(2)
        status = client.getresponse().status
    finally:
        caddy.kill()
        caddy.wait()
    print(f"{setting or 'default'}: status {status}, the server received {bodies}")
    return status, list(bodies)

results = put(""), put("request_buffers 1MB")
sys.exit(results != ((200, [b"value", b""]), (200, [b"value", b"value"])))
PYTHON
