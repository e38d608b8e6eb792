"""Tests cluster/nginx.conf. Only its addresses are replaced."""

import argparse
import json
import time
from concurrent.futures import ThreadPoolExecutor

from etcd_scenarios.cluster import NODES, Cluster
from etcd_scenarios.sandbox import Sandbox, ensure, ensure_equal, wait_until

from . import forwarding
from .proxy import HOST_NAME, LossyRelay, Proxy

FLAGS = [
    "--http-hosts", HOST_NAME, "--http-proxies", "127.0.0.1",
    # The bundled program would wait 3 s for its lock file.
    "--compute-local-program-path", "/bin/true",
    # Nodes end their streams after five election timeouts, which a stall must not reach.
    "--raft-election-timeout-min", "1s", "--raft-election-timeout-max", "2s",
]


class IdleRequests:
    """A watch and a lock wait that stay open during other checks."""

    def __init__(self, proxy):
        self.proxy, self.key = proxy, f"{proxy.name}-watched"
        self.watch = proxy.open("GET", f"/v1/watch?key={self.key}").getresponse()
        ensure_equal(f"{proxy.name}: watch", 200, self.watch.status)
        self.read_until(b": watching\n")

        self.lock = f"/v1/locks/{proxy.name}"
        self.holder = self.open_session()
        proxy.expect(200, "PUT", f"{self.lock}?session={self.holder}")
        # A client that disconnects must leave the queue, or it would later get the lock.
        self.start_waiting().close()
        wait_until(f"{proxy.name} to cancel a lock wait", lambda: not self.waiters())
        self.waiter = self.start_waiting()

    def open_session(self):
        return json.loads(self.proxy.expect(201, "POST", "/v1/sessions?ttl=1d").body)["session"]

    def waiters(self):
        return json.loads(self.proxy.expect(200, "GET", self.lock).body)["waiting"]

    def start_waiting(self):
        connection = self.proxy.open("PUT", f"{self.lock}?session={self.open_session()}&wait=1h")
        wait_until("a lock waiter", self.waiters)
        return connection

    def read_until(self, line):
        ensure(line in iter(self.watch.readline, b""), f"{self.proxy.name} ended the watch")

    def finish(self):
        self.proxy.expect(201, "PUT", f"/v1/kv/{self.key}", "x")
        self.read_until(b"event: put\n")
        self.proxy.expect(204, "DELETE", f"{self.lock}?session={self.holder}")
        ensure_equal(f"{self.proxy.name}: lock wait", 200, self.waiter.getresponse().status)


def write_and_read(proxy, number):
    key = f"{proxy.name}//failover/../{number}"
    value = key.encode() * 1000
    # A list is sent in chunks. A proxy that loses such a body on a retry stores an empty value.
    response = proxy.expect(201, "PUT", f"/v1/kv/{key}", [value])
    ensure_equal("key", key, json.loads(response.body)["key"])
    proxy.expect(201, "POST", "/v1/sessions?ttl=1s")
    ensure_equal("value", value, proxy.expect(200, "GET", f"/v1/kv/{key}").body)


def failover(sandbox, cluster, proxy):
    node = cluster.leader()
    cluster.kill(node)
    # The proxy rejects this by itself. By then, it has seen its idle connections close.
    proxy.send("GET", "/%")
    # Six requests reach the dead node at least once with round-robin balancing.
    with ThreadPoolExecutor(6) as pool:
        list(pool.map(write_and_read, [proxy] * 6, range(6)))
    sandbox.passed("no request fails after the leader is killed")

    cluster.start(node)
    wait_until(f"nginx to use n{node} again",
               lambda: f"n{node}" in [proxy.serving_node() for _ in range(10)])
    sandbox.passed("a restarted node is used")

    for other in set(NODES) - {node}:
        cluster.kill(other)
    # A node needs the body, but no leader, to reject this request.
    wait_until(f"nginx to fall back to n{node}", lambda: b"invalid_age" in proxy.send(
        "PUT", "/age", '{"name": "a", "age": 151}').body)
    sandbox.passed("if no node is ready, a running node responds")


def main():
    parser = argparse.ArgumentParser(prog=".ci/checks/proxies", description=__doc__)
    parser.add_argument("--idle-seconds", type=int, default=0,
                        help="minimum time for which watches and lock waits stay open; use 100 to "
                        "exceed nginx's default timeouts")
    options = parser.parse_args()

    with Sandbox("proxies", options) as sandbox:
        cluster = Cluster(sandbox, "hearth", flags=FLAGS)
        relays = [LossyRelay(sandbox, node).address for node in cluster.http]
        proxy = Proxy(sandbox, "nginx", cluster.http)
        lossy_proxy = Proxy(sandbox, "nginx", relays)
        proxy.wait_until_serving()
        lossy_proxy.wait_until_serving()

        idle_requests = IdleRequests(proxy)
        idle_until = time.monotonic() + options.idle_seconds
        for check in forwarding.CHECKS:
            check(proxy, sandbox)
        sandbox.passed("nginx preserves keys, values, ETags, Host, clients and backups")
        forwarding.no_resend(lossy_proxy)
        sandbox.passed("nginx does not resend a write whose response is lost")
        forwarding.failed_requests(lossy_proxy)
        sandbox.passed("nginx serves after a request to each node has failed")
        time.sleep(max(0, idle_until - time.monotonic()))
        idle_requests.finish()
        sandbox.passed("watches are unbuffered, and lock waits stay open until the client leaves")
        failover(sandbox, cluster, proxy)


main()
