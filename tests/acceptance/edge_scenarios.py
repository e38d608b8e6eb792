"""Tests cluster/haproxy.cfg with a real HAProxy in front of real nodes.

Runs five nodes on loopback addresses and a DNS server that controls which nodes HAProxy discovers.
Clients send requests while nodes are added, stopped, frozen and killed. Prints one PASS line per check
and exits non-zero at the first failure.

HEARTHD is the server to test. HAPROXY is the load balancer command (default: haproxy).
Needs etcdctl, but neither root nor fixed ports. To test the image from the Compose file:

    HAPROXY='docker run --rm --init --network host --volume /tmp:/tmp:ro --env HEARTH_NODES
             --env HEARTH_NODES_ETCD --env HEARTH_NODES_COMPUTE --env HEARTH_EDGE_LOG
             haproxy:3.0 haproxy' .ci/run edge
"""

import collections
import http.client
import json
import os
import pathlib
import re
import shlex
import shutil
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
import types
import uuid

from etcd_scenarios.sandbox import Sandbox, beside_hearthd, ensure, run, wait_until
from hearth_node import Node, initial_cluster
from proxy_scenarios.proxy import LossyRelay

ROOT = pathlib.Path(__file__).resolve().parents[2]
NODES = 5
COMPUTE_HOST = "127.0.1.100"
RELAY_HOST = "127.0.1.101"
# Replaces the 40 s client timeout in haproxy.cfg. The server timeout stays above that of this test's
# clients, so it cannot be what frees them from a frozen node.
IDLE_TIMEOUT_SECONDS = 7
# The command for /local_program. Records the node's name, then blocks while the file `hold` exists.
PROGRAM = "echo $0 >> runs; while [ -e hold ]; do sleep 0.05; done"


def free_port(host, kind=socket.SOCK_STREAM):
    with socket.socket(socket.AF_INET, kind) as probe:
        probe.bind((host, 0))
        return probe.getsockname()[1]


class DnsServer(threading.Thread):
    """A DNS server that returns `compute` for that name, and else the addresses of `nodes`."""

    def __init__(self):
        super().__init__(daemon=True)
        self.socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.socket.bind(("127.0.0.1", 0))
        self.port = self.socket.getsockname()[1]
        self.nodes, self.compute = [], []
        self.start()

    def run(self):
        while True:
            query, client = self.socket.recvfrom(4096)
            end = query.index(0, 12) + 5
            question = query[12:end]
            is_a = question[-4:-2] == b"\0\1"
            members = [node.http.split(":")[0] for node in self.nodes]
            addresses = (self.compute if b"compute" in question else members) if is_a else []
            # Response, recursion available, no error; records point to the name at offset 12.
            header = query[:2] + struct.pack(">HHHHH", 0x8180, 1, len(addresses), 0, 0)
            records = b"".join(
                struct.pack(">HHHIH", 0xC00C, 1, 1, 1, 4) + socket.inet_aton(address)
                for address in addresses
            )
            self.socket.sendto(header + question + records, client)


def new_node(sandbox, number, http_port, etcd_port, peer_port):
    """DNS gives HAProxy only addresses, so all nodes have the same ports."""
    name = f"n{number}"
    return Node(
        sandbox, name,
        "--watch-heartbeat-interval", "2s", "--shutdown-delay", "4s",
        "--compute-local-program-path", "/bin/sh",
        "--compute-local-program-args=-c", f"--compute-local-program-args={PROGRAM}",
        f"--compute-local-program-args={name}",
        "--compute-local-program-working-dir", sandbox.directory,
        "--compute-local-program-running-max", "1",
        "--log-format", "json", "--log-level", "warn,hearthdb_server::http=debug",
        # The nodes and the load may share two CPUs. A long timeout avoids spurious elections.
        "--raft-election-timeout-max", "1500ms",
        addresses=[f"127.0.1.{number}:{port}" for port in (http_port, etcd_port, peer_port)],
        has_pools=True,
    )  # fmt: skip


Response = collections.namedtuple("Response", "status headers body")


class Client:
    """A connection to HAProxy that reconnects after an error and before the idle timeout."""

    def __init__(self, port):
        self.port = port
        self.connection = None
        self.last_used = 0.0

    def request(self, method, path, body=None, **headers):
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        if self.connection is None or time.monotonic() > self.last_used + IDLE_TIMEOUT_SECONDS / 2:
            self.connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=30)
        try:
            self.connection.request(method, path, body, headers)
            response = self.connection.getresponse()
            body = response.read()
            self.last_used = time.monotonic()
            return Response(response.status, response.headers, body)
        except Exception:
            self.connection.close()
            self.connection = None
            raise


class Load:
    """Sends requests until the `with` block exits. `failures` records every result except 200."""

    KINDS = {
        "reads": lambda client: client.request("GET", "/age/load"),
        "idempotent writes": lambda client: client.request(
            "PUT", "/age", '{"name":"load","age":1}', Idempotency_Key=str(uuid.uuid4())
        ),
        "non-idempotent writes": lambda client: client.request(
            "PUT", "/age", '{"name":"other","age":1}'
        ),
        "/cpu requests": lambda client: client.request("GET", "/cpu"),
    }

    def __init__(self, port):
        self.port = port
        self.succeeded = collections.Counter()
        self.failures = collections.defaultdict(list)
        self.stopping = threading.Event()
        self.threads = [
            threading.Thread(target=self.run, args=(kind,)) for kind in self.KINDS for _ in range(2)
        ]

    def run(self, kind):
        client = Client(self.port)
        while not self.stopping.is_set():
            try:
                response = self.KINDS[kind](client)
                if response.status == 200:
                    self.succeeded[kind] += 1
                    continue
                failure = f"{response.status} {response.body.decode(errors='replace')}"
            except Exception as error:
                failure = repr(error)
            self.failures[kind].append(failure)
            time.sleep(0.02)

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.stopping.set()
        for thread in self.threads:
            thread.join()

    def expect(self, sandbox, description, may_fail=()):
        for kind in self.KINDS:
            ensure(self.succeeded[kind] > 0, f"{description}: no {kind} succeeded")
            samples = self.failures[kind][:3]
            ensure(
                kind in may_fail or not samples,
                f"{description}: {len(self.failures[kind])} {kind} failed: {samples}",
            )
        total = sum(self.succeeded.values())
        failed = ", ".join(f"{len(self.failures[kind])} {kind}" for kind in may_fail) or "none"
        sandbox.passed(f"{description}: {total} requests, failed: {failed}")


class LoadBalancer:
    """HAProxy with the real configuration, except for ports, DNS server and client timeout."""

    def __init__(self, sandbox, dns, http_port, etcd_port):
        self.port = free_port("127.0.0.1")
        self.etcd_port = free_port("127.0.0.1")
        self.metrics_port = free_port("127.0.0.1")
        text = (ROOT / "cluster/haproxy.cfg").read_text()
        for old, new in [
            ("bind :8080", f"bind 127.0.0.1:{self.port}"),
            ("bind :2379", f"bind 127.0.0.1:{self.etcd_port}"),
            ("bind :8404", f"bind 127.0.0.1:{self.metrics_port}"),
            ("parse-resolv-conf", f"nameserver check 127.0.0.1:{dns.port}"),
            ("timeout client 40s", f"timeout client {IDLE_TIMEOUT_SECONDS}s"),
        ]:
            ensure(text.count(old) == 1, f"haproxy.cfg contains {old!r} {text.count(old)} times")
            text = text.replace(old, new)
        path = sandbox.write("haproxy.cfg", text)
        self.log = sandbox.directory / "edge.log"
        command = shlex.split(os.environ.get("HAPROXY", "haproxy"))
        command[0] = shutil.which(command[0], path=os.environ["PATH"] + ":/usr/sbin")
        ensure(command[0], "HAProxy is not installed; run .ci/setup")
        process = sandbox.start(
            "edge", "env", f"HEARTH_NODES=nodes.test:{http_port}",
            f"HEARTH_NODES_ETCD=nodes.test:{etcd_port}", "HEARTH_EDGE_LOG=all",
            f"HEARTH_NODES_COMPUTE=compute.test:{http_port}",
            *command, "-db", "-f", path,
        )  # fmt: skip
        # `docker run` forwards SIGTERM, but cannot forward SIGKILL. Callbacks run in reverse order.
        sandbox.callback(process.wait)
        sandbox.callback(process.terminate)

    def etcdctl(self, *arguments):
        """Returns the command that runs etcdctl through HAProxy."""
        return ["etcdctl", f"--endpoints=127.0.0.1:{self.etcd_port}", *arguments]

    def metric(self, family, **labels):
        client = Client(self.metrics_port)
        text = client.request("GET", "/metrics?no-maint").body.decode()
        total = 0
        for line in text.splitlines():
            found = re.match(rf"{family}{{(.*)}} (\S+)$", line)
            if found and all(f'{name}="{value}"' in found[1] for name, value in labels.items()):
                total += float(found[2])
        return total

    def servers_up(self, backend):
        return self.metric("haproxy_backend_active_servers", proxy=backend)

    def servers_known(self, backend):
        """Returns the number of servers that have an address, whether up or down."""
        return self.metric("haproxy_server_status", proxy=backend)


def serving_nodes(client, path):
    """Returns the nodes that serve 20 sequential requests, which `leastconn` sends round-robin."""
    return {client.request("GET", path).headers["Hearth-Node"] for _ in range(20)}


def wait_for_log_lines(log, request_id):
    """Waits for and returns a request's log lines, which are written after the response."""
    found = []

    def find_lines():
        # The last line may be incomplete.
        lines = log.read_text().rpartition("\n")[0].splitlines()
        found[:] = [json.loads(line) for line in lines if request_id in line and line[0] == "{"]
        return found

    wait_until(f"{request_id} in {log.name}", find_lines)
    return found


def check_endpoints(sandbox, client, nodes):
    response = client.request("PUT", "/age", '{"name":"Ada","age":36}')
    ensure(response.status == 200, f"PUT /age: {response}")
    ensure(json.loads(client.request("GET", "/age/Ada").body) == [["Ada", 36]], "GET /age/Ada")
    ensure(4_900_000 < int(client.request("GET", "/cpu").body) < 5_100_000, "GET /cpu")
    ensure(client.request("GET", "/local_program").body == b"0", "GET /local_program")
    node_names = {node.name for node in nodes}
    for path in ["/age/Ada", "/cpu"]:
        wait_until(f"each node to serve {path}", lambda: serving_nodes(client, path) == node_names)
    sandbox.passed(f"the four endpoints respond through each of {len(nodes)} nodes")


def check_request_ids(sandbox, balancer, client, nodes):
    by_name = {node.name: node for node in nodes}
    response = client.request(
        "GET", "/age/Ada", X_Request_Id="my-request-1", X_Forwarded_For="1.2.3.4"
    )
    ensure(
        response.headers["Hearth-Request-Id"] == "my-request-1",
        "the client's request ID was not used",
    )
    [line] = wait_for_log_lines(balancer.log, "my-request-1")
    ensure(
        (line["client"], line["status"], line["path"]) == ("127.0.0.1", 200, "/age/Ada"),
        f"HAProxy logged {line}",
    )
    wait_for_log_lines(by_name[response.headers["Hearth-Node"]].log, "my-request-1")
    generated = client.request("GET", "/age/Ada").headers["Hearth-Request-Id"]
    wait_for_log_lines(balancer.log, generated)
    hostile = 'quote" and space'
    replaced = client.request("GET", "/age/Ada", X_Request_Id=hostile).headers["Hearth-Request-Id"]
    ensure(hostile not in replaced, f"an invalid request ID was forwarded: {replaced}")
    wait_for_log_lines(balancer.log, replaced)
    sandbox.passed("the response, HAProxy's log and the node's log have the same request ID")


def check_sizes(sandbox, client):
    value = os.urandom(1536 << 10)
    for key in [{}, {"Idempotency_Key": "big"}]:
        response = client.request("PUT", "/v1/kv/big", value, **key)
        ensure(response.status in (200, 201), "PUT of 1.5 MiB")
    ensure(client.request("GET", "/v1/kv/big").body == value, "GET of 1.5 MiB")
    ensure(client.request("GET", "/cpu", X_Long="x" * 31_000).status == 200, "31 KB of headers")
    response = client.request("GET", "/cpu", X_Long="x" * 40_000)
    ensure(response.status == 431, f"40 KB of headers: {response}")
    sandbox.passed("1.5 MiB bodies and headers up to the nodes' limit are forwarded")


class Watch(threading.Thread):
    """A watch stream that records the arrival time of each event."""

    def __init__(self, port):
        super().__init__(daemon=True)
        self.connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
        self.connection.request("GET", "/v1/watch?prefix=watched")
        self.response = self.connection.getresponse()
        self.node = self.response.headers["Hearth-Node"]
        self.started = time.monotonic()
        self.events = {}
        self.duration = None
        self.start()

    def run(self):
        try:
            while line := self.response.readline():
                if line.startswith(b"data:"):
                    self.events[json.loads(line[5:]).get("key")] = time.monotonic()
        except TimeoutError:
            return
        except (OSError, http.client.HTTPException):
            # The node was killed.
            pass
        self.duration = time.monotonic() - self.started


def check_event_latency(sandbox, watch, client):
    latencies = []
    for number in range(10):
        key = f"watched-{number}"
        client.request("PUT", f"/v1/kv/{key}", "x")
        written = time.monotonic()
        wait_until(f"the event for {key}", lambda: key in watch.events)
        latencies.append(watch.events[key] - written)
    # Use the fastest of ten, because the machine may be busy. Buffering adds 200 ms to each event.
    ensure(min(latencies) < 0.1, f"events were delayed: {latencies}")
    sandbox.passed(f"watch events are not delayed: {max(0, min(latencies)) * 1000:.0f} ms")


def open_etcd_watch(balancer):
    # This uses the JSON gateway, because etcdctl would hide a timeout by reconnecting.
    connection = http.client.HTTPConnection("127.0.0.1", balancer.etcd_port, timeout=30)
    connection.request("POST", "/v3/watch", '{"create_request":{"key":"ZXRjZA=="}}')
    stream = connection.getresponse()
    ensure(b"created" in stream.readline(), "the etcd watch was not created")
    return stream


def check_etcd(sandbox, balancer):
    wait_until("the etcd API", lambda: balancer.servers_up("etcd_ready") == 3)
    stream = open_etcd_watch(balancer)
    time.sleep(IDLE_TIMEOUT_SECONDS + 1)
    subprocess.check_output(balancer.etcdctl("put", "etcd", "hello"))
    ensure(b"events" in stream.readline(), "an idle etcd watch ended")
    stream.close()
    sandbox.passed(
        "the etcd API serves gRPC and JSON, and its watches outlast the HTTP idle timeout"
    )


def watch_on(balancer, node):
    return wait_until(
        f"a stream on {node.name}", lambda: (it := Watch(balancer.port)).node == node.name and it
    )


def check_frozen_node(sandbox, balancer, client, nodes):
    leader = client.request("GET", "/age/Ada").headers["Hearth-Leader"]
    frozen = next(node for node in nodes if node.name != leader)
    watch = watch_on(balancer, frozen)
    wait_until("the etcd API", lambda: balancer.servers_up("etcd_ready") == len(nodes))
    etcd_watches = [open_etcd_watch(balancer) for _ in nodes * 2]
    with Load(balancer.port) as load:
        wait_until("the load to start", lambda: len(load.succeeded) == len(Load.KINDS))
        frozen.process.send_signal(signal.SIGSTOP)
        watch.join()
        ensure(watch.duration, "a watch on a frozen node stayed open")
    load.expect(sandbox, "follower frozen", may_fail=["non-idempotent writes"])
    for failure in load.failures["non-idempotent writes"]:
        ensure('"outcome":"unknown"' in failure, f"a write to a frozen node: {failure}")
    wait_until(
        "the frozen node's etcd connections to close",
        lambda: balancer.metric("haproxy_backend_current_sessions", proxy="etcd_ready")
        < len(etcd_watches),
    )
    frozen.process.send_signal(signal.SIGCONT)
    wait_until(f"{frozen.name} to return", lambda: balancer.servers_up("ready") == len(nodes))
    sandbox.passed("the streams of a frozen node end on both APIs")


def stop_gracefully(balancer, node):
    """Checks that the node itself ends its streams, although it fails the readiness check first."""
    watch = watch_on(balancer, node)
    node.stop()
    [line] = wait_for_log_lines(balancer.log, watch.response.headers["Hearth-Request-Id"])
    ensure(line["ended"] == "--", f"a stream of {node.name} was cut: {line}")


def response_or_none(balancer, *request, **headers):
    """If a reused connection to a node fails, HAProxy 3.0 closes the client's without a response."""
    try:
        return Client(balancer.port).request(*request, **headers)
    except http.client.RemoteDisconnected:
        return None


def check_resent_writes(sandbox, balancer, dns, node):
    """The first attempt gets no response. `node` has no quorum, so it rejects the second."""

    class Relay(LossyRelay):
        def closes_at(self, data):
            found = re.search(rb"resent-\w+", data)
            if not found or found[0] in lost:
                return False
            lost.add(found[0])
            if found[0] == b"resent-last":
                self.shutdown()
                self.server_close()
            return True

    def expect_unknown(key, method, path, body):
        response = response_or_none(balancer, method, path, body, Idempotency_Key=key)
        ensure(key.encode() in lost, f"{key} did not reach the relay: {response}")
        ensure(not response or problem(response)[2] == "unknown", f"{key}: {response}")

    lost, members = set(), dns.nodes
    relay = Relay(sandbox, node.http, f"{RELAY_HOST}:{node.http.split(':')[1]}")
    dns.nodes = [types.SimpleNamespace(http=relay.address)]
    wait_until(
        "HAProxy to use only the relay",
        lambda: balancer.servers_known("alive") == 1 == balancer.servers_up("alive")
        and balancer.servers_up("ready") == 0,
    )
    expect_unknown("resent-put", "PUT", "/v1/kv/key", "1")
    expect_unknown("resent-batch", "POST", "/v1/batch", '{"ops":[{"op":"delete","key":"key"}]}')
    expect_unknown("resent-last", "PUT", "/v1/kv/key", "1")
    dns.nodes = members
    sandbox.passed("a write whose retry is rejected, or finds no node, has an unknown outcome")


def check_program_runs_once(sandbox, balancer, nodes):
    runs, hold = sandbox.directory / "runs", sandbox.directory / "hold"
    hold.touch()
    runs.write_text("")
    responses = []
    requester = threading.Thread(
        target=lambda: responses.append(response_or_none(balancer, "GET", "/local_program"))
    )
    requester.start()
    wait_until("the program to run", lambda: runs.read_text().endswith("\n"))
    [killed] = [node for node in nodes if node.name == runs.read_text().strip()]
    killed.kill()
    requester.join()
    hold.unlink()
    if response := responses[0]:
        ensure(problem(response) == (502, "outcome_unknown", "unknown"), f"the program: {response}")
        ensure(json.loads(response.body)["retryable"] is False, f"retryable: {response}")
    ensure(
        runs.read_text().split() == [killed.name], f"the program ran on {runs.read_text().split()}"
    )
    killed.start()
    wait_until(
        f"{killed.name} to return", lambda: killed.is_ready() and balancer.servers_up("ready") == 5
    )
    sandbox.passed("the local program is not retried on another node if its node is killed")


def check_abandoned_call(sandbox, balancer, nodes):
    runs, hold = sandbox.directory / "runs", sandbox.directory / "hold"
    hold.touch()
    runs.write_text("")

    def total(gauge):
        connections = (http.client.HTTPConnection(node.http, timeout=30) for node in nodes)
        pages = (it.request("GET", "/metrics") or it.getresponse().read() for it in connections)
        pattern = rf"\nhearth_local_program_{gauge}\S* (\d+)".encode()
        return sum(int(re.search(pattern, page)[1]) for page in pages)

    calls = [socket.create_connection(("127.0.0.1", balancer.port)) for _ in range(2 * len(nodes))]
    for call in calls:
        call.sendall(b"GET /local_program HTTP/1.1\r\nhost: localhost\r\n\r\n")
    wait_until("one queued call on each node", lambda: total("waiting") == len(nodes))
    for call in calls:
        call.close()
    closed = time.monotonic()
    wait_until("empty queues", lambda: total("waiting") == 0)
    ensure(time.monotonic() - closed < 8, "the calls left the queues only at their time limit")
    hold.unlink()
    wait_until("the runs to end", lambda: total("running") == 0)
    started = sorted(runs.read_text().split())
    ensure(started == [node.name for node in nodes], f"the program ran on {started}")
    sandbox.passed("calls of the local program are spread evenly, and leave the queue with their client")


def check_compute_only(sandbox, balancer, client, members):
    """Starts with all members down."""
    port = members[0].http.split(":")[1]
    sandbox.start(
        "compute", beside_hearthd("hearthd"), "--compute-only", "--no-auth",
        f"--http-listen={COMPUTE_HOST}:{port}", "--name=compute",
        f"--join={','.join(node.peer for node in members)}",
        "--compute-local-program-path=/bin/sh", "--compute-local-program-args=-c",
        "--compute-local-program-args=true",
    )  # fmt: skip

    def await_status(status):
        def responds():
            response = client.request("GET", "/cpu")
            return response.status == status and response.headers["Hearth-Node"] == "compute"

        wait_until(f"{status} from the compute-only node", responds)

    for status, commands in [
        (200, []), (401, ["user add root:secret", "user grant-role root root", "auth enable"]),
    ]:
        for node in members:
            node.start()
        wait_until("the members", lambda: balancer.servers_up("etcd_ready") == len(members))
        for command in commands:
            run(*balancer.etcdctl("--command-timeout=30s", *command.split()))
        await_status(status)
        for path in "/cpu", "/local_program":
            everyone = {"compute", *(node.name for node in members)}
            wait_until(f"every node to serve {path}", lambda: serving_nodes(client, path) == everyone)
        for node in members:
            node.kill()
        wait_until("the members to leave HAProxy", lambda: balancer.servers_up("etcd_ready") == 0)
        await_status(status)
    sandbox.passed("a compute-only node shares the work, and keeps the policy without members")


def leader_gauges(node):
    connection = http.client.HTTPConnection(node.http, timeout=30)
    connection.request("GET", "/metrics")
    return re.findall(rb"\nhearth_raft_(?:has|is)_leader\S* (\d)", connection.getresponse().read())


def problem(response):
    ensure(
        response.headers["Content-Type"] == "application/problem+json",
        f"no problem details: {response}",
    )
    body = json.loads(response.body)
    ensure(body["status"] == response.status, f"{response}")
    return response.status, body["code"], body["outcome"]


def check(sandbox):
    # HAProxy in a container runs as a different user.
    sandbox.directory.chmod(0o755)
    ports = http_port, etcd_port, _ = [free_port("127.0.1.1") for _ in range(3)]
    dns = DnsServer()
    nodes = initial_cluster(new_node(sandbox, n, *ports) for n in range(1, NODES + 1))
    for node in nodes:
        node.start()
    dns.nodes = nodes[:3]
    balancer = LoadBalancer(sandbox, dns, http_port, etcd_port)
    for node in nodes:
        node.await_ready()
    wait_until(
        "HAProxy to discover three nodes",
        lambda: balancer.servers_up("ready") == 3 == balancer.servers_up("alive"),
    )
    client = Client(balancer.port)
    wait_until(
        "each node to report the leader",
        lambda: sorted(map(leader_gauges, nodes)) == [[b"1", b"0"]] * 4 + [[b"1", b"1"]],
    )

    check_endpoints(sandbox, client, nodes[:3])
    check_request_ids(sandbox, balancer, client, nodes)
    check_sizes(sandbox, client)
    watch = Watch(balancer.port)
    check_event_latency(sandbox, watch, client)
    check_etcd(sandbox, balancer)

    with Load(balancer.port) as load:
        # The compute-only node does not listen yet.
        dns.nodes, dns.compute = nodes, [COMPUTE_HOST]
        wait_until("two more nodes in HAProxy", lambda: balancer.servers_up("ready") == 5)
        wait_until(
            "all five nodes to serve requests", lambda: len(serving_nodes(client, "/age/Ada")) == 5
        )
        dns.nodes = nodes[:3]
        wait_until("two nodes to leave HAProxy", lambda: balancer.servers_up("ready") == 3)
    load.expect(sandbox, "scaling from 3 nodes to 5 and back through DNS")
    dns.nodes = nodes
    wait_until(
        "HAProxy to discover all nodes",
        lambda: balancer.servers_up("ready") == 5 == balancer.servers_up("alive"),
    )

    wait_until(
        "the idle timeout",
        lambda: time.monotonic() > watch.started + IDLE_TIMEOUT_SECONDS + 3,
    )
    ensure(watch.duration is None, f"a watch stream ended after {watch.duration} s")
    sandbox.passed(f"a watch stream stays open for over {IDLE_TIMEOUT_SECONDS} s without an event")

    with Load(balancer.port) as load:
        for node in nodes:
            stop_gracefully(balancer, node)
            if node in nodes[::2]:
                # As with containers, the address disappears with the node, and HAProxy assumes that
                # it is up when it reappears.
                dns.nodes = [other for other in nodes if other is not node]
                wait_until(
                    f"{node.name} to leave HAProxy",
                    lambda: balancer.servers_known("ready") == 4,
                )
                dns.nodes = nodes
            node.start()
            wait_until(
                f"{node.name} to return",
                lambda: node.is_ready() and balancer.servers_up("ready") == 5,
            )
    load.expect(sandbox, "rolling restart, with three nodes temporarily removed from DNS")
    check_abandoned_call(sandbox, balancer, nodes)
    check_program_runs_once(sandbox, balancer, nodes)
    check_frozen_node(sandbox, balancer, client, nodes)

    leader = client.request("GET", "/age/Ada").headers["Hearth-Leader"]
    [killed] = [node for node in nodes if node.name == leader]
    # Open at least one stream on the leader, so that a response is certain to be aborted.
    streams = []
    wait_until(
        "a stream on the leader",
        lambda: streams.append(Watch(balancer.port)) or streams[-1].node == leader,
    )
    with Load(balancer.port) as load:
        wait_until("the load to start", lambda: load.succeeded.total() > 500)
        killed.kill()
        wait_until(
            "a new leader",
            lambda: client.request("GET", "/age/Ada").headers["Hearth-Leader"] != leader,
        )
        wait_until("the remaining nodes", lambda: balancer.servers_up("ready") == 4)
    load.expect(sandbox, "leader killed", may_fail=["non-idempotent writes"])
    wait_until(
        "the killed leader's streams to end",
        lambda: all(stream.duration is not None for stream in streams if stream.node == leader),
    )
    ensure(
        any(stream.duration is None for stream in streams) or len(streams) == 1,
        "streams on other nodes also ended",
    )
    families = ["haproxy_backend_response_errors_total", "haproxy_backend_server_aborts_total"]
    wait_until(
        "HAProxy to count the aborted responses", lambda: sum(map(balancer.metric, families)) > 0
    )

    # Leave the leader and one follower running, which is not a quorum.
    leader = client.request("GET", "/age/Ada").headers["Hearth-Leader"]
    survivors = sorted(set(nodes) - {killed}, key=lambda node: node.name == leader)[-2:]
    for node in nodes:
        if node is not killed and node not in survivors:
            node.kill()
    wait_until("no ready node in HAProxy", lambda: balancer.servers_up("ready") == 0)
    for path in ["/cpu", "/local_program", "/age/Ada?consistency=local"] * 5:
        ensure(client.request("GET", path).status == 200, f"{path} without a leader")
    for method, body in [("GET", None), ("PUT", "1")]:
        error = problem(client.request(method, "/v1/kv/key", body))
        ensure(error == (503, "no_leader", "not_applied"), f"{method} without a leader: {error}")
    wait_until("no ready etcd listener", lambda: balancer.servers_up("etcd_ready") == 0)
    output = subprocess.check_output(balancer.etcdctl("get", "etcd", "--consistency=s"))
    ensure(output == b"etcd\nhello\n", f"etcdctl get without a leader: {output}")
    sandbox.passed(
        "without a quorum, compute and local reads succeed, and other requests get no_leader"
    )
    for node in survivors:
        wait_until(f"{node.name} to report no leader", lambda: leader_gauges(node) == [b"0", b"0"])
    check_resent_writes(sandbox, balancer, dns, survivors[0])

    for node in survivors:
        node.kill()
    response = client.request("GET", "/cpu")
    ensure(problem(response) == (503, "no_leader", "not_applied"), f"without any node: {response}")
    ensure(response.headers["Retry-After"] == "1", "the 503 response has no Retry-After: 1")
    sandbox.passed("with all nodes down, HAProxy returns an error in the nodes' format")
    check_compute_only(sandbox, balancer, client, nodes[:3])

    lines = balancer.log.read_text().splitlines()[:-1]
    requests = [json.loads(line) for line in lines if line.startswith("{")]
    ensure(any("+" in line["retries"] for line in requests), "no request moved to another node")
    sandbox.passed(f"all {len(requests)} request lines are JSON")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with Sandbox("edge", None) as sandbox:
        check(sandbox)
