"""A cluster that serves the etcd API: Hearth, or real etcd as the control."""

import json
import shutil
import signal

import requests

from hearth_node import Node, initial_cluster

from .sandbox import ensure, kill, run, wait_until

NODES = range(3)


class EtcdNode(Node):
    def __init__(self, *arguments, **options):
        # etcd has no flags that turn pools off.
        super().__init__(*arguments, has_pools=True, **options)

    def command(self, hearthd=None):
        url, peer = f"http://{self.etcd}", f"http://{self.peer}"
        return ["etcd", "--name", self.name, "--data-dir", self.data_dir, *self.flags,
                "--listen-client-urls", url, "--advertise-client-urls", url,
                "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]


class Cluster:
    """`endpoints` are the `host:port` addresses of the etcd API, and `http` those of Hearth's."""

    def __init__(self, sandbox, store=None, first_endpoint=None, nodes=NODES, flags=(),
                 hearthd=None):
        self.sandbox, self.store = sandbox, store or sandbox.options.store
        self.nodes, self.hearthd, self.credentials = nodes, hearthd, []
        kind, scheme = (EtcdNode, "http://") if self.store == "etcd" else (Node, "")
        members = (kind(sandbox, f"n{i}", *flags, data_dir=f"{self.store}{i}") for i in nodes)
        self.members = initial_cluster(members, lambda peer: scheme + peer)
        self.members[0].etcd = first_endpoint or self.members[0].etcd
        self.endpoints = [member.etcd for member in self.members]
        self.http = [member.http for member in self.members]
        self.urls = [f"http://{endpoint}" for endpoint in self.endpoints]
        self.processes = {}
        self.start(*nodes)

    def start(self, *nodes):
        """Starts the nodes and waits until they are healthy."""
        for node in nodes:
            self.members[node].start(hearthd=self.hearthd)
            self.processes[node] = self.members[node].process
        for node in nodes:
            url = f"{self.urls[node]}/health"
            self.members[node].wait_until("to be healthy", lambda: requests.get(url, timeout=5).ok)

    def kill(self, node):
        process = self.processes.pop(node)
        ensure(process.poll() is None, f"node {node} had exited with {process.returncode}")
        kill(process)

    def stop(self, node):
        del self.processes[node]
        # etcd raises the signal again after its shutdown.
        self.members[node].stop(-signal.SIGTERM if self.store == "etcd" else 0)

    def destroy(self):
        """Frees the machine and the data directories for another cluster."""
        for node in self.nodes:
            self.kill(node)
            shutil.rmtree(self.members[node].data_dir)

    def leader(self):
        def leaders():
            statuses = json.loads(self.etcdctl("endpoint", "status", "-w", "json"))
            return [
                self.endpoints.index(status["Endpoint"]) for status in statuses
                if status["Status"].get("leader") == status["Status"]["header"]["member_id"]
            ]

        return wait_until("a leader", leaders)[0]

    def etcdctl_command(self, *arguments):
        """Returns an etcdctl command line for the running nodes."""
        endpoints = ",".join(self.endpoints[node] for node in sorted(self.processes))
        return ["etcdctl", "--endpoints", endpoints, "--dial-timeout=30s", "--command-timeout=30s",
                *self.credentials, *arguments]

    def etcdctl(self, *arguments, **options):
        return run(*self.etcdctl_command(*arguments), **options)

    def get(self, *arguments):
        """Returns the response to `etcdctl get`, with keys and values in base64."""
        return json.loads(self.etcdctl("get", "-w", "json", *arguments))
