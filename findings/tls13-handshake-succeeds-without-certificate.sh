#!/usr/bin/env bash
# A server requires client certificates. Does the handshake fail for a client without a certificate?
#
# Expected:     yes, as in TLS 1.2, where the client receives the alert during the handshake.
# Actual:       in TLS 1.3, the client's handshake and its first write succeed. The alert arrives
#               instead of the first response. If the server closes the socket with unread data, the
#               connection is reset and the alert is lost.
# Consequence:  a client must treat its first read as part of the handshake, and report errors
#               accordingly. A health check that only connects passes even if the node rejects every
#               client.
# Versions:     OpenSSL 3.0 through Python's ssl, with certificates from trustme 1.2.1 (PyPI).
#
# Needs python3 with venv. Writes only to a temporary directory. Exit status: 0 if the behaviour is
# unchanged, 1 if it has changed, 2 if it cannot be tested.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

{ python3 -m venv venv && venv/bin/pip install --quiet trustme==1.2.1; } >log 2>&1 ||
  { tail -1 log >&2; exit 2; }

cat >repro.py <<'PYTHON'
import socket, ssl, threading

import trustme

ca = trustme.CA()
server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
ca.issue_cert("localhost").configure_cert(server)
ca.configure_trust(server)
server.verify_mode = ssl.CERT_REQUIRED


def accept(listener):
    connection, _ = listener.accept()
    # The duplicate keeps the connection open until the client has read the alert.
    with connection.dup() as duplicate:
        try:
            server.wrap_socket(connection, server_side=True)
        except ssl.SSLError:
            while duplicate.recv(4096):
                pass


def try_connect(version):
    listener = socket.create_server(("127.0.0.1", 0))
    threading.Thread(target=accept, args=(listener,)).start()
    client = ssl.create_default_context()
    ca.configure_trust(client)
    client.maximum_version = version
    plain = socket.create_connection(listener.getsockname())
    step = "handshake"
    try:
        with client.wrap_socket(plain, server_hostname="localhost") as stream:
            step = "write"
            stream.sendall(b"hello")
            step = "read"
            stream.recv(1)
            return "accepted"
    except OSError:
        return f"rejected at {step}"


print("TLS 1.2:", try_connect(ssl.TLSVersion.TLSv1_2))
print("TLS 1.3:", try_connect(ssl.TLSVersion.TLSv1_3))
PYTHON
output=$(timeout 60 venv/bin/python repro.py 2>&1) || { echo "$output" >&2; exit 2; }
echo "$output"
[ "$output" = 'TLS 1.2: rejected at handshake
TLS 1.3: rejected at read' ] || { echo 'the behaviour has changed' >&2; exit 1; }
