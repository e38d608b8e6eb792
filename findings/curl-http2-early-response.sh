#!/usr/bin/env bash
# Does curl show an HTTP/2 response that arrives before the request has been fully sent?
#
# Expected:     yes. RFC 9113, 8.1: a server that does not need the rest of the request may send a
#               complete response and then reset the stream with NO_ERROR, and "clients MUST NOT
#               discard responses as a result".
# Actual:       curl 7.88 discards the 413 and prints "(92) Stream error in the HTTP/2 framing
#               layer". Without the reset, it prints the response and also stops sending.
# Consequence:  a server that rejects an upload early must not reset the stream, or users cannot see
#               the error. It must read or discard the remaining data.
# Source:       https://www.rfc-editor.org/rfc/rfc9113#section-8.1
# Versions:     curl 7.88.1 with nghttp2 1.52.0 (Debian 12), against a server built on h2 4.3.0
#               (PyPI).
#
# Needs apt, python3 with venv, and the libraries of Debian's curl. Writes only to a temporary
# directory. Exit status: 0 if the behaviour is unchanged, 1 if it has changed, 2 if it cannot be
# tested.
set -euo pipefail
dir=$(mktemp -d)
server=
trap 'kill $server 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"

{ apt-get download curl libcurl4 && python3 -m venv venv &&
  venv/bin/pip install --quiet h2==4.3.0; } >log 2>&1 ||
  { tail -1 log >&2; exit 2; }
for package in ./*.deb; do dpkg-deb -x "$package" root; done
export LD_LIBRARY_PATH=$dir/root/usr/lib/x86_64-linux-gnu
curl=$dir/root/usr/bin/curl
version=$("$curl" --version)
version=${version%%$'\n'*}
case $version in 'curl 7.88.'*) ;; *) echo "untested version: $version" >&2; exit 2 ;; esac

# Responds as soon as the request headers arrive, then resets the stream or leaves it open.
cat >server.py <<'SERVER'
import socket, sys

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import RequestReceived

listener = socket.create_server(("127.0.0.1", 0))
print(listener.getsockname()[1], flush=True)
client, _ = listener.accept()
connection = H2Connection(H2Configuration(client_side=False))
connection.initiate_connection()
client.sendall(connection.data_to_send())
while received := client.recv(65536):
    for event in connection.receive_data(received):
        if isinstance(event, RequestReceived):
            connection.send_headers(event.stream_id, [(":status", "413"), ("content-length", "9")])
            connection.send_data(event.stream_id, b"rejected\n", end_stream=True)
            if sys.argv[1] == "reset":
                connection.reset_stream(event.stream_id, ErrorCodes.NO_ERROR)
    client.sendall(connection.data_to_send())
SERVER
head -c 5000000 /dev/zero >upload

# upload_to reset|open: prints curl's output and exit status.
upload_to() {
  rm -f port
  venv/bin/python server.py "$1" >port 2>log &
  server=$!
  for _ in $(seq 100); do [ -s port ] && break || sleep 0.1; done
  "$curl" --silent --max-time 20 --http2-prior-knowledge \
    --upload-file upload "http://127.0.0.1:$(cat port)/" && echo "exit 0" ||
    echo "exit $?"
  kill $server 2>/dev/null || true
}
open=$(upload_to open)
reset=$(upload_to reset)
echo "$version: stream left open: $(tr '\n' ' ' <<<"$open"); stream reset with NO_ERROR: $reset"
[ "$open" = $'rejected\nexit 0' ] && [ "$reset" = 'exit 92' ]
