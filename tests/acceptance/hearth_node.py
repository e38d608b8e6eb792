"""Starts the nodes and clusters of every script, in a sandbox. Needs only the standard library."""

import http.client
import pathlib
import re
import time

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


def create_cgroup(sandbox, name, limit_bytes):
    """Returns the directory of a new cgroup without swap. The sandbox fails if the kernel kills a process in it."""
    root = pathlib.Path("/sys/fs/cgroup")
    if (root / "cgroup.controllers").exists():
        cgroup, events = root / name, "memory.events"
        limits = {"memory.max": limit_bytes, "memory.swap.max": 0}
    else:
        cgroup, events = root / "memory" / name, "memory.oom_control"
        limits = {"memory.limit_in_bytes": limit_bytes, "memory.swappiness": 0}

    def remove():
        text = (cgroup / events).read_text()
        # The node's local programs outlive it for a moment.
        while (cgroup / "cgroup.procs").read_text():
            time.sleep(0.1)
        cgroup.rmdir()
        ensure(not re.search(r"^oom_kill [1-9]", text, re.M), f"the kernel has killed a process in {name}")

    cgroup.mkdir()
    sandbox.callback(remove)
    for file, value in limits.items():
        (cgroup / file).write_text(str(value))
    return cgroup


def initial_cluster(nodes, route=lambda peer: peer):
    """Makes `nodes` the initial members of one cluster when they start, and returns them.

    `route` maps a node's peer address to the one at which the others call it.
    """
    nodes = list(nodes)
    members = ",".join(f"{node.name}={route(node.peer)}" for node in nodes)
    for node in nodes:
        node.flags.append(f"--initial-cluster={members}")
    return nodes
