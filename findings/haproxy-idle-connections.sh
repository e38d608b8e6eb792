#!/usr/bin/env bash
# Which HAProxy timeout closes a client connection that is idle between two requests?
#
# Expected:     `timeout http-keep-alive`. It is "the maximum allowed time to wait for a new HTTP
#               request to appear", and replaces `timeout http-request` between requests. `timeout
#               client` applies while the client is expected to send or receive data.
# Actual:       the shorter of the two. With `timeout client 1s` and `timeout http-keep-alive 20s`,
#               an idle connection is closed after 1 s.
# Consequence:  a short `timeout client`, intended for slow clients, also closes idle pooled
#               connections, and the next request on such a connection may be lost.
# Source:       https://docs.haproxy.org/2.6/configuration.html#4.2-timeout%20http-keep-alive
# Versions:     HAProxy 2.6.12 (Debian 12).
#
# Needs apt, curl and python3. Writes only to a temporary directory. Exit status: 0 if the behaviour
# is unchanged, 1 if it has changed, 2 if it cannot be tested.
set -euo pipefail
dir=$(mktemp -d)
proxy=
trap 'kill $proxy 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"

# Also download the libraries that a default Debian installation lacks.
apt-get download haproxy liblua5.3-0 libpcre2-posix3 libopentracing1 libopentracing-c-wrapper0 \
  >log 2>&1 ||
  { tail -1 log >&2; exit 2; }
for package in ./*.deb; do dpkg-deb -x "$package" root; done
export LD_LIBRARY_PATH=$dir/root/usr/lib/x86_64-linux-gnu
haproxy=$dir/root/usr/sbin/haproxy
version=$("$haproxy" -v)
version=${version%%$'\n'*}
case $version in *' 2.6.'*) ;; *) echo "untested version: $version" >&2; exit 2 ;; esac

port=$(python3 \
  -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
cat >haproxy.cfg <<CONFIG
defaults
  mode http
  timeout connect 5s
  timeout server 20s
  timeout client 1s
  timeout http-request 20s
  timeout http-keep-alive 20s
frontend test
  bind 127.0.0.1:$port
  http-request return status 200 content-type text/plain string "hello"
CONFIG
"$haproxy" -f haproxy.cfg -db >log 2>&1 &
proxy=$!

seconds=$(python3 - "$port" <<'CLIENT'
import socket, sys, time

for _ in range(100):
    try:
        client = socket.create_connection(("127.0.0.1", int(sys.argv[1])), timeout=15)
        break
    except ConnectionRefusedError:
        time.sleep(0.05)
client.sendall(b"GET / HTTP/1.1\r\nHost: test\r\n\r\n")
response = b""
while b"hello" not in response:
    response += client.recv(4096)
assert b"connection: close" not in response.lower(), response
idle_since = time.monotonic()
try:
    rest = client.recv(4096)
except socket.timeout:
    rest = None
assert rest in (b"", None), rest
print(f"{time.monotonic() - idle_since:.1f}")
CLIENT
)
echo "$version: closed after $seconds s without a request (timeout client 1s, timeout http-keep-alive 20s)"
python3 -c "import sys; sys.exit(0 if 0.5 < $seconds < 5 else 1)"
