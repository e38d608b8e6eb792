"""Tests node/examples/hosted.rs directly, and behind the files in cluster/application."""

import argparse
import contextlib
import http.client
import os
import signal
import socket
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import grpc
import requests
import socketio
from edge_scenarios import DnsServer
from etcd_scenarios.sandbox import (
    TIMEOUT_SECONDS, Sandbox, beside_hearthd, ensure, ensure_equal, run, wait_until,
)
from hearth_node import Node, initial_cluster

from . import hosted_process
from .proxy import CLIENT_IP, FILES, Endpoint, LossyRelay, Proxy, split

PROXIES = ["haproxy", "nginx"]
# The address of a trusted proxy in front of the tested one.
OUTER_PROXY_IP = "127.0.0.78"
CHECK = "/grpc.health.v1.Health/Check"
# A HealthCheckResponse with the status SERVING.
SERVING = b"\x08\x01"


class Application:
    """Three nodes with the same ports on different addresses, as the proxies' files assume."""

    def __init__(self, sandbox, has_tls):
        self.port, self.relay_port, *ports = (next(sandbox.ports) for _ in range(5))
        self.probe_port, _, peer_port = ports
        _, second, rest = sandbox.host.split(".", 2)
        hosts = {f"n{i}": f"127.{int(second) + 63 * i}.{rest}" for i in (1, 2, 3)}
        self.hosts, self.nodes = list(hosts.values()), []
        security = sandbox.directory / "security"
        self.ca = has_tls and str(security / "ca.crt")
        if has_tls:
            run(beside_hearthd("hearth"), "security", "init", "--dir", security,
                *(f"{name}={host},hearth.internal" for name, host in hosts.items()))
        for name, host in hosts.items():
            tls = [
                f"--{listener}-tls-{flag}={security}/{name}/server.{suffix}"
                for listener in ("app", "security")
                for flag, suffix in (("cert", "crt"), ("key", "key")) if has_tls
            ]
            node = Node(
                sandbox, name, f"--app-listen={host}:{self.port}",
                f"--http-proxies=127.0.0.1,{OUTER_PROXY_IP}", *tls,
                # An election could move a Socket.IO client to another node.
                "--raft-election-timeout-min=1s", "--raft-election-timeout-max=2s",
                data_dir=f"{name}-{self.port}", addresses=[f"{host}:{port}" for port in ports],
            )
            self.nodes.append(node)
            LossyRelay(sandbox, f"{host}:{self.port}", f"{host}:{self.relay_port}")
        for node in initial_cluster(self.nodes):
            node.start(hearthd=beside_hearthd("examples") / "hosted")
        self.dns = DnsServer()
        self.dns.nodes = self.nodes
        for node in self.nodes:
            node.wait_until("to be ready", lambda: self.get("/readyz", node).ok)

    def get(self, path, node=None):
        """Sends a request to Hearth's API."""
        url = f"http{'s' if self.ca else ''}://{(node or self.nodes[0]).http}{path}"
        return requests.get(url, verify=self.ca, timeout=TIMEOUT_SECONDS)

    def proxy(self, sandbox, name, port):
        """Starts a proxy for a port of the nodes, with the changes that the guide describes."""
        grpc_address = sandbox.address()
        changes = {f"host{i + 1}:8000": f"{host}:{port}" for i, host in enumerate(self.hosts)} | {
            " 8080": f" {self.probe_port}",
            "listen 8001": f"listen {grpc_address}",
            "bind :8404": f"bind {sandbox.address()}",
            "parse-resolv-conf": f"nameserver check 127.0.0.1:{self.dns.port}",
            "# PROXY: ": "",
            "192.0.2.1": OUTER_PROXY_IP,
        }
        if self.ca:
            changes |= {
                "# TLS: ": "", "/etc/hearth/ca.crt": self.ca, "http://": "https://",
                "grpc://": "grpcs://",
            }
        proxy = Proxy(sandbox, name, [], FILES / "application", changes, [
            f"HEARTH_NODES_APP=nodes.test:{port}", f"HEARTH_NODES_PROBE_PORT={self.probe_port}",
            f"HEARTH_NODES_CA={self.ca or ''}", f"HEARTH_EDGE_PROXIES=192.0.2.0/24 {OUTER_PROXY_IP}",
        ])
        if name == "nginx":
            proxy.grpc_address = grpc_address
        wait_until(name, lambda: proxy.process.poll() is not None or is_serving(proxy))
        ensure(proxy.process.poll() is None, f"{name} exited with {proxy.process.returncode}")
        return proxy


def is_serving(endpoint):
    return endpoint.send("GET", "/client").status == 200


def grpc_calls(endpoint):
    with grpc.insecure_channel(endpoint.grpc_address) as channel:
        check = channel.unary_unary(CHECK)
        watch = channel.unary_stream("/grpc.health.v1.Health/Watch")(b"", TIMEOUT_SECONDS)
        ensure_equal("Watch", SERVING, next(watch))
        for _ in range(20):
            ensure_equal("Check", SERVING, check(b"", TIMEOUT_SECONDS))
        unknown = check.future(b"\x0a\x07unknown", TIMEOUT_SECONDS)
        ensure_equal("Check of an unknown service", grpc.StatusCode.NOT_FOUND, unknown.code())
        ensure(watch.cancel(), "the Watch stream ended")


def socket_io(endpoint):
    for transports in ["polling"], ["websocket"], ["polling", "websocket"]:
        client = socketio.Client(
            reconnection=False, handle_sigint=False, request_timeout=TIMEOUT_SECONDS
        )
        client.connect(
            f"http://{endpoint.address}", transports=transports, wait_timeout=TIMEOUT_SECONDS
        )
        for text in "abcdef":
            ensure_equal(f"echo over {transports}", text, client.call("echo", text))
        ensure_equal("transport", transports[-1], client.transport())
        client.eio.disconnect(abort=True)


def only_the_application(endpoint):
    for path in "/", "/v1/kv", "/v1/cluster", "/v3/kv/range", "/metrics", "/readyz", "/docs":
        ensure_equal(f"GET {path}", 404, endpoint.send("GET", path).status)


def client_address(endpoint):
    for source, expected in (CLIENT_IP, CLIENT_IP), (OUTER_PROXY_IP, "198.51.100.7"):
        headers = {"X-Forwarded-For": "203.0.113.1, 198.51.100.7"}
        response = endpoint.send("GET", "/client", None, headers, source)
        ensure_equal(f"the client behind {source}", expected, response.body.decode())


def uploads(application, endpoint):
    """The handler runs before the end of a body that exceeds any default limit."""
    start = os.urandom(20_000)
    headers = {"Content-Length": str(1 << 33), "Idempotency-Key": "upload"}
    for method in "POST", "PUT":
        name = uuid.uuid4()
        with contextlib.closing(endpoint.open(method, f"/count/{name}/200/0", start, headers)):
            wait_until("the handler", lambda: application.get(f"/v1/kv/counts/{name}").ok)
    with contextlib.closing(endpoint.open("POST", "/echo", start, headers)) as connection:
        ensure_equal("the echo", start[:100], connection.getresponse().read(100))


def early_responses(endpoint):
    """A client that makes its own requests fail does not take the nodes out of service."""
    for method in ["POST", "PUT"] * 6:
        with contextlib.suppress(OSError, http.client.HTTPException):
            endpoint.send(method, "/unknown", bytes(5_000_000))
        ensure(is_serving(endpoint), f"{endpoint.name} does not serve after a refused {method}")


def quiet_streams(endpoint, seconds):
    with socket.create_connection(split(endpoint.address), TIMEOUT_SECONDS) as tunnel:
        tunnel.sendall(
            b"GET /tunnel HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\n"
            b"Upgrade: echo\r\n\r\n"
        )
        reader = tunnel.makefile("rb")
        ensure_equal(f"{endpoint.name}: upgrade", b"HTTP/1.1 101", reader.readline()[:12])
        while reader.readline().strip():
            pass
        with contextlib.closing(endpoint.open("GET", "/quiet/3600")) as connection:
            ensure_equal(f"{endpoint.name}: event", b"start\n", connection.getresponse().readline())
        body = endpoint.send("GET", f"/quiet/{seconds}").body
        ensure_equal(f"{endpoint.name}: stream", b"start\nend\n", body)
        tunnel.sendall(b"open\n")
        ensure_equal(f"{endpoint.name}: tunnel", b"open\n", reader.readline())


def silent_events(proxy):
    """The proxy ends an event stream that has no heartbeats, but no other stream."""
    headers = {"Accept": "text/event-stream"}
    with contextlib.closing(proxy.open("GET", "/quiet/25")) as other:
        with contextlib.closing(proxy.open("GET", "/quiet/3600", None, headers)) as connection:
            events = connection.getresponse()
            ensure_equal(f"{proxy.name}: event", b"start\n", events.readline())
            with contextlib.suppress(http.client.IncompleteRead, ConnectionResetError):
                events.read()
        ensure_equal(f"{proxy.name}: stream", b"start\nend\n", other.getresponse().read())


def no_repeats(application, proxy):
    """`proxy` must be in front of the lossy relays."""
    key = {"Idempotency-Key": "ignored"}
    for method in "GET", "POST":
        name = uuid.uuid4()
        status = proxy.send(method, f"/count/{name}/503/0", None, key).status
        count = application.get(f"/v1/kv/counts/{name}").text
        ensure_equal(f"status and runs of a {method}", (503, "1"), (status, count))
    for method, body, headers in [
        ("POST", None, {}), ("POST", None, key), ("POST", None, {"X-Idempotency-Key": "ignored"}),
        ("POST", None, {"Idempotency-Key": ""}), ("POST", "x", key), ("PATCH", "x", {}),
        ("PUT", "x", {}), ("PUT", [b"x"], {}), ("PUT", "x" * 100_000, {}), ("DELETE", None, key),
    ]:
        # Proxies resend more readily on a reused connection, so open one to each relay.
        for _ in range(9):
            proxy.send("GET", "/client", None, headers)
        name = f"lose-{uuid.uuid4()}"

        def attempt():
            status = proxy.send(method, f"/count/{name}/200/0", body, headers).status
            return LossyRelay.received[name] and status

        status = wait_until(f"{name} to reach a node", attempt)
        ensure_equal(f"status and deliveries of {method} {body!r:.10} {headers}",
                     (502, 1), (status, LossyRelay.received[name]))


def disconnect(proxy):
    """`proxy` must be in front of the lossy relays."""
    name = f"lose-{uuid.uuid4()}"
    with contextlib.closing(proxy.open("POST", f"/count/{name}/200/3600000")):
        wait_until("the request to reach a node", lambda: LossyRelay.received[name])
    wait_until("the proxy to close its connection", lambda: name in LossyRelay.closed)


def failover(sandbox, application, proxies):
    def post(proxy):
        response = proxy.send("POST", "/echo", b"body")
        ensure_equal(f"{proxy.name}: echo", (200, b"body"), (response.status, response.body))
        with grpc.insecure_channel(proxy.grpc_address) as channel:
            ensure_equal("Check", SERVING, channel.unary_unary(CHECK)(b"", TIMEOUT_SECONDS))

    for node in application.nodes[1:]:
        node.kill()
        for proxy in proxies:
            # After a request, the proxy has seen its idle connections close.
            proxy.send("GET", "/%")
        with ThreadPoolExecutor(6 * len(proxies)) as pool:
            list(pool.map(post, proxies * 6))
    wait_until("the last node to be unready", lambda: not application.get("/readyz").ok)
    # Two health checks.
    time.sleep(2)
    with ThreadPoolExecutor(len(proxies)) as pool:
        list(pool.map(post, proxies))
    sandbox.passed("no request fails after nodes are killed, even without a quorum")


def check(sandbox, names, has_tls):
    application = Application(sandbox, has_tls)
    proxies = [application.proxy(sandbox, name, application.port) for name in names]
    direct = Endpoint("direct", f"{application.hosts[0]}:{application.port}")
    endpoints = proxies if has_tls else [direct, *proxies]
    with ThreadPoolExecutor(2 * len(endpoints)) as pool:
        silent = pool.map(silent_events, proxies)
        list(pool.map(lambda it: quiet_streams(it, sandbox.options.idle_seconds), endpoints))
        list(silent)
    for endpoint in endpoints:
        for step in only_the_application, client_address, grpc_calls, socket_io:
            step(endpoint)
        uploads(application, endpoint)
        if endpoint.name == "nginx":
            early_responses(endpoint)
        sandbox.passed(f"{endpoint.name}{' to TLS nodes' * has_tls}: gRPC, Socket.IO, streams, "
                       "uploads and client addresses work, and Hearth's API is unreachable")
    # The relays cannot read TLS.
    for name in [] if has_tls else names:
        proxy = application.proxy(sandbox, name, application.relay_port)
        disconnect(proxy)
        no_repeats(application, proxy)
        proxy.process.kill()
        sandbox.passed(f"{name} passes on a disconnect, and repeats no write and no 503")
    if sandbox.options.all:
        failover(sandbox, application, proxies)
    for running in proxies + application.nodes:
        running.process.kill()


def main():
    parser = argparse.ArgumentParser(prog=".ci/checks/hosting", description=__doc__)
    parser.add_argument("--all", action="store_true",
                        help="also test nginx, failover and TLS nodes")
    parser.add_argument("--only", choices=PROXIES, help="test one proxy")
    parser.add_argument("--idle-seconds", type=int, default=1,
                        help="time for which a stream and a tunnel are silent, at most 100")
    options = parser.parse_args()
    names = [options.only] if options.only else PROXIES if options.all else ["haproxy"]
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with Sandbox("hosting", options) as sandbox:
        # The clients disagree on the syntax of no_proxy.
        for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
            del os.environ[name]
        hosted_process.logs(sandbox)
        hosted_process.flood(sandbox)
        check(sandbox, names, has_tls=False)
        if options.all:
            check(sandbox, names, has_tls=True)


if __name__ == "__main__":
    main()
