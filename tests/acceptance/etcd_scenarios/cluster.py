"""A cluster that serves the etcd API: Hearth, or real etcd as the control."""

import json
import shutil
import signal

import requests

from .sandbox import TIMEOUT_SECONDS, beside_hearthd, ensure, kill, run, wait_until

NODES = range(3)


class Cluster:
    """`endpoints` are the `host:port` addresses of the etcd API, and `http` those of Hearth's."""

    def __init__(self, sandbox, store=None, first_endpoint=None, nodes=NODES, flags=(),
                 hearthd=None):
        self.sandbox, self.store = sandbox, store or sandbox.options.store
        self.nodes, self.flags = nodes, flags
        self.hearthd, self.credentials = hearthd, []
        self.endpoints, self.http, self.peers = (
            [sandbox.address() for _ in nodes] for _ in range(3)
        )
        self.endpoints[0] = first_endpoint or self.endpoints[0]
        self.urls = [f"http://{endpoint}" for endpoint in self.endpoints]
        self.processes = {}
        self.start(*nodes)

    def command(self, node):
        scheme = "http://" if self.store == "etcd" else ""
        members = ",".join(f"n{i}={scheme}{self.peers[i]}" for i in self.nodes)
        flags = ["--name", f"n{node}", "--data-dir", f"{self.store}{node}",
                 "--initial-cluster", members, *self.flags]
        if self.store == "etcd":
            url, peer = self.urls[node], scheme + self.peers[node]
            return ["etcd", *flags, "--listen-client-urls", url, "--advertise-client-urls", url,
                    "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
        return [self.hearthd or beside_hearthd("hearthd"), *flags,
                "--etcd-listen", self.endpoints[node],
                "--http-listen", self.http[node], "--peer-listen", self.peers[node],
                "--compute-cpu-pool", "0", "--compute-local-program-pool", "0"]

    def start(self, *nodes):
        """Starts the nodes and waits until they are healthy."""
        for node in nodes:
            self.processes[node] = self.sandbox.start(f"{self.store}{node}", *self.command(node))
        for node in nodes:
            process, url = self.processes[node], f"{self.urls[node]}/health"
            wait_until(url, lambda: process.poll() is not None or requests.get(url, timeout=5).ok)
            ensure(process.poll() is None, f"node {node} exited with {process.returncode}")

    def kill(self, node):
        process = self.processes.pop(node)
        ensure(process.poll() is None, f"node {node} had exited with {process.returncode}")
        kill(process)

    def stop(self, node):
        process = self.processes.pop(node)
        process.terminate()
        # etcd raises the signal again after its shutdown.
        expected = -signal.SIGTERM if self.store == "etcd" else 0
        status = process.wait(TIMEOUT_SECONDS)
        ensure(status == expected, f"node {node} exited with {status} after SIGTERM")

    def destroy(self):
        """Frees the machine and the data directories for another cluster."""
        for node in self.nodes:
            self.kill(node)
            shutil.rmtree(self.sandbox.directory / f"{self.store}{node}")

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
