"""A rolling upgrade of examples/link-shortener from the previous release, a rollback and the commit,
while clients update the same counters through both versions. No request may fail, and every click
must count once.

    HEARTHD=... application_upgrade.py PREVIOUS_PROGRAM PROGRAM
"""

import collections
import contextlib
import http.client
import json
import random
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

from etcd_scenarios.sandbox import (
    TIMEOUT_SECONDS, Sandbox, beside_hearthd, ensure, ensure_equal, run, wait_until,
)
from hearth_node import Node, initial_cluster

CLIENTS_PER_NODE = 3
CLICKS_PER_STEP = 100


class Instance(Node):
    """A node and its clients, which pause while it restarts, as behind a load balancer."""

    def deploy(self, program):
        self.app = self.sandbox.address()
        self.start(f"--app-listen={self.app}", hearthd=program)

    def send(self, status, method, path, form=None):
        with contextlib.closing(http.client.HTTPConnection(self.app, timeout=TIMEOUT_SECONDS)) as app:
            app.request(method, path, form, {"Content-Type": "application/x-www-form-urlencoded"})
            response = app.getresponse()
            body = response.read()
        ensure(response.status == status, f"{method} {path} on {self.name}: {response.status} {body}")
        return body

    def start_clients(self, pool, links, clicks):
        stopped = self.stopped = threading.Event()
        self.sandbox.callback(stopped.set)

        def click():
            while not stopped.is_set():
                link = random.choice(links)
                self.send(307, "GET", f"/go/{link}")
                clicks.append((self.name, link))

        self.clients = [pool.submit(click) for _ in range(CLIENTS_PER_NODE)]

    def stop_clients(self):
        self.stopped.set()
        for client in self.clients:
            client.result()


def check(sandbox, previous, current):
    nodes = [Instance(sandbox, f"n{i}", "--no-auth", has_pools=True) for i in (1, 2, 3)]
    pool = sandbox.enter_context(ThreadPoolExecutor(len(nodes) * CLIENTS_PER_NODE))
    links, clicks = [], []

    def hearth(*arguments):
        return run(beside_hearthd("hearth"), "--endpoints", nodes[0].http, *arguments)

    def create_link():
        name = f"link-{len(links)}"
        for node, status in (nodes[0], 201), (nodes[2], 409):
            node.send(status, "POST", "/links", f"name={name}&url=https://example.com")
        links.append(name)

    def await_clicks(node):
        first = len(clicks)
        wait_until(f"clicks on {node.name}", lambda: any(client.done() for client in node.clients)
                   or sum(name == node.name for name, _ in clicks[first:]) >= CLICKS_PER_STEP)

    def roll_out(program, description):
        for node in nodes:
            node.stop_clients()
            node.stop()
            node.deploy(program)
            node.await_ready()
            node.start_clients(pool, links, clicks)
            await_clicks(node)
            if node is nodes[0]:
                create_link()
            hearth("cluster", "verify")
        sandbox.passed(f"{description}; {len(clicks)} clicks so far")

    for node in initial_cluster(nodes):
        node.etcd = None
        node.deploy(previous)
    for node in nodes:
        node.await_ready()
    create_link()
    for node in nodes:
        node.start_clients(pool, links, clicks)
    roll_out(current, "the upgrade")
    roll_out(previous, "the rollback")
    roll_out(current, "the second upgrade")
    status = json.loads(hearth("-o", "json", "cluster", "status"))
    if status["level"] < status["members"][0]["level_max"]:
        hearth("cluster", "upgrade", "--commit", "--yes")
    roll_out(current, "a restart after the commit")
    for node in nodes:
        node.stop_clients()

    counts = collections.Counter(link for _, link in clicks)
    stored = {link: int(hearth("kv", "get", f"clicks/{link}")) for link in links}
    ensure_equal("the clicks", dict(counts), stored)
    wait_until("the job", lambda: dict(json.loads(nodes[1].send(200, "GET", "/top"))) == stored)
    sandbox.passed(f"{len(clicks)} clicks, none failed, and each counted once")


if __name__ == "__main__":
    with Sandbox("application-upgrade", None) as sandbox:
        check(sandbox, *sys.argv[1:])
