"""Starts the nodes and clusters of every script, in a sandbox. Needs only the standard library."""

import http.client

from etcd_scenarios.sandbox import TIMEOUT_SECONDS, beside_hearthd, ensure, kill, wait_until


class Node:
    """A node that is stopped until `start`. Its log has the name of its data directory.

    `http`, `etcd` and `peer` are its addresses, and `flags` apply to every start. The compute pools
    take CPU time to fill, so they are off unless `has_pools` is set.
    """

    def __init__(self, sandbox, name, *flags, data_dir=None, addresses=None, has_pools=False):
        self.sandbox, self.name, self.process = sandbox, name, None
        self.http, self.etcd, self.peer = addresses or (sandbox.address() for _ in range(3))
        self.data_dir = sandbox.directory / (data_dir or name)
        self.log = sandbox.directory / f"{self.data_dir.name}.log"
        self.flags = list(flags)
        if not has_pools:
            self.flags += "--compute-cpu-pool=0", "--compute-local-program-pool=0"

    def command(self, *flags, hearthd=None):
        return [
            hearthd or beside_hearthd("hearthd"), f"--name={self.name}",
            f"--data-dir={self.data_dir}", f"--http-listen={self.http}",
            *([f"--etcd-listen={self.etcd}"] if self.etcd else []),
            f"--peer-listen={self.peer}", *self.flags, *flags,
        ]

    def start(self, *flags, hearthd=None, **options):
        """Starts the process without waiting for it. The options are those of `Sandbox.start`."""
        command = self.command(*flags, hearthd=hearthd)
        self.process = self.sandbox.start(self.log.stem, *command, **options)

    def is_ready(self):
        connection = http.client.HTTPConnection(self.http, timeout=5)
        connection.request("GET", "/readyz")
        return connection.getresponse().status == 200

    def wait_until(self, description, condition):
        """Waits for `condition`, but fails at once if the process exits."""
        wait_until(
            f"{self.name} {description}", lambda: self.process.poll() is not None or condition()
        )
        ensure(self.process.poll() is None, f"{self.name} exited with {self.process.returncode}")

    def await_ready(self):
        self.wait_until("to be ready", self.is_ready)

    def await_log(self, text):
        self.wait_until(f"to log '{text}'", lambda: text in self.sandbox.log(self.log.stem))

    def stop(self, expected=0):
        self.process.terminate()
        status = self.process.wait(TIMEOUT_SECONDS)
        ensure(status == expected, f"{self.name} exited with {status} after SIGTERM")

    def kill(self):
        if self.process:
            kill(self.process)


def initial_cluster(nodes, route=lambda peer: peer):
    """Makes `nodes` the initial members of one cluster when they start, and returns them.

    `route` maps a node's peer address to the one at which the others call it.
    """
    nodes = list(nodes)
    members = ",".join(f"{node.name}={route(node.peer)}" for node in nodes)
    for node in nodes:
        node.flags.append(f"--initial-cluster={members}")
    return nodes
