"""Runs a proxy with its supplied configuration, and sends requests through it."""

import collections
import http.client
import pathlib
import re
import select
import socket
import socketserver
import threading
import time
import uuid

from etcd_scenarios.sandbox import TIMEOUT_SECONDS, ensure, wait_until

FILES = pathlib.Path(__file__).resolve().parents[3] / "cluster"
HOST_NAME = "hearth.example"
# Differs from 127.0.0.1, which the proxies connect from.
CLIENT_IP = "127.0.0.77"

# Debian's /etc/nginx/nginx.conf also turns gzip on.
NGINX_MAIN = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {}
http {
    gzip on; access_log off;
    client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    include nginx.conf;
}
"""


def split(address):
    host, port = address.split(":")
    return host, int(port)


class Endpoint:
    """The address of a node or a proxy."""

    def __init__(self, name, address):
        self.name, self.address, self.grpc_address = name, address, address
        self.host = f"{HOST_NAME}:{split(address)[1]}"

    def open(self, method, target, body=None, headers=None, source=CLIENT_IP):
        """Sends a request and returns its connection. Unlike requests, sends `target` unchanged."""
        connection = http.client.HTTPConnection(self.address, timeout=TIMEOUT_SECONDS,
                                                source_address=(source, 0))
        defaults = {"Host": self.host, "Accept-Encoding": "gzip, zstd"}
        connection.request(method, target, body, defaults | (headers or {}))
        return connection

    def send(self, *request):
        """Sends a request once, and returns the response with its `body`."""
        connection = self.open(*request)
        response = connection.getresponse()
        response.body = response.read()
        connection.close()
        return response


class Proxy(Endpoint):
    """`name` is the program, and `nodes` are the addresses that replace host1:8080 and so on.

    `changes` are further replacements in its file in `files`, and `variables` are HAProxy's environment.
    """

    def __init__(self, sandbox, name, nodes, files=FILES, changes=None, variables=()):
        super().__init__(name, sandbox.address())
        directory = sandbox.directory / f"{name}-{split(self.address)[1]}"
        directory.mkdir()
        addresses = {f"host{i + 1}:8080": node for i, node in enumerate(nodes)} | {
            **(changes or {}),
            "bind :8000": f"bind {self.address}",
            "listen 8000": f"listen {self.address}",
        }
        file = {"haproxy": "haproxy.cfg", "nginx": "nginx.conf"}[name]
        text = (files / file).read_text()
        for old, new in addresses.items():
            text = text.replace(old, new)
        (directory / file).write_text(text)
        (directory / "main.conf").write_text(NGINX_MAIN)
        command = {
            "haproxy": ["env", *variables, "haproxy", "-db", "-f", directory / file],
            "nginx": ["nginx", "-e", "stderr", "-p", directory, "-c", "main.conf"],
        }[name]
        self.process = sandbox.start(directory.name, *command)

    def wait_until_serving(self):
        wait_until(self.name, lambda: self.process.poll() is not None or self.serving_node())
        ensure(self.process.poll() is None, f"{self.name} exited with {self.process.returncode}")

    def serving_node(self):
        """Returns the name of the node that serves the next request, or None."""
        return self.send("GET", "/livez").getheader("Hearth-Node")

    def expect(self, status, method, target, body=None, headers=None):
        """Returns a node's response, which must have `status`. Retries during an election."""
        headers = {"Idempotency-Key": str(uuid.uuid4())} | (headers or {})

        def attempt():
            started = time.monotonic()
            response = self.send(method, target, body, headers)
            # A stalled machine can exceed a proxy's connect timeout of 1 s.
            stalled = response.status == 502 and time.monotonic() - started >= 1
            return not stalled and response.status not in (503, 504) and response

        description = f"{self.name}: {method} {target:.100}"
        response = wait_until(description, attempt)
        ensure(response.status == status and response.getheader("Hearth-Node"),
               f"{description}: expected {status}, got {response.status} {response.body!r:.300}")
        return response


class LossyRelay(socketserver.ThreadingTCPServer):
    """Forwards connections to a node, but closes one instead of forwarding the response to a
    request whose ID starts with `lose-`. To a proxy, the node crashed after applying the request.
    """

    daemon_threads = allow_reuse_address = True
    # The number of times that each such ID has reached any relay.
    received = collections.Counter()
    # The IDs whose connection has ended.
    closed = set()

    def __init__(self, sandbox, node, address=None):
        self.address, self.node = address or sandbox.address(), node
        super().__init__(split(self.address), None)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def closes_at(self, data):
        """Lets a subclass close the connection instead of forwarding `data`."""
        return False

    def finish_request(self, proxy, _):
        lost = None
        try:
            with socket.create_connection(split(self.node)) as node:
                while True:
                    source = select.select([proxy, node], [], [])[0][0]
                    data = source.recv(65536)
                    if not data or (lost and source is node) or self.closes_at(data):
                        return
                    if source is proxy and (match := re.search(rb"lose-[\w-]+", data)):
                        lost = match[0].decode()
                        self.received[lost] += 1
                    (node if source is proxy else proxy).sendall(data)
        except OSError:
            # Closing the connection passes the failure on to the proxy.
            pass
        finally:
            self.closed.add(lost)
