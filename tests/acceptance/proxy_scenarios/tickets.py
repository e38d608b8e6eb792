"""Buyers race for the seats of examples/tickets through HAProxy, while nodes are killed and a version
with a new index rolls out."""

import http.client
import itertools
import json
import os
import pathlib
import re
import signal
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

from edge_scenarios import DnsServer
from etcd_scenarios.sandbox import Sandbox, beside_hearthd, ensure, ensure_equal, run, wait_until
from hearth_node import Node, initial_cluster

from .proxy import FILES, Proxy

BUYERS = 8
# The number of buyers that try to hold each seat.
RIVALS = 2
PURCHASES_PER_STEP = 15
SHOW = "/shows/opera"


class Shop:
    """Three nodes of the previous version, behind the load balancer for applications."""

    def __init__(self, sandbox):
        port, probe_port, peer_port = (next(sandbox.ports) for _ in range(3))
        _, second, rest = sandbox.host.split(".", 2)
        hosts = {f"n{i}": f"127.{int(second) + 63 * i}.{rest}" for i in (1, 2, 3)}
        dns = DnsServer()
        self.nodes = dns.nodes = initial_cluster(
            Node(sandbox, name, f"--app-listen={host}:{port}", "--no-auth",
                 addresses=[f"{host}:{probe_port}", None, f"{host}:{peer_port}"], has_pools=True)
            for name, host in hosts.items()
        )
        start("tickets-previous", *self.nodes)
        self.proxy = Proxy(sandbox, "haproxy", [], FILES / "application", {
            "bind :8404": f"bind {sandbox.address()}",
            "parse-resolv-conf": f"nameserver check 127.0.0.1:{dns.port}",
        }, [f"HEARTH_NODES_APP=nodes.test:{port}", f"HEARTH_NODES_PROBE_PORT={probe_port}"])

    def send(self, method, path, body=None, token="", key="none"):
        """Repeats a request until it has a definite response. Returns its status and body."""
        headers = {"Authorization": f"Bearer {token}", "Idempotency-Key": key} if token else {}
        headers |= {"Content-Type": "application/json", "Host": self.proxy.address}

        def attempt():
            try:
                response = self.proxy.send(method, path, body, headers)
            except http.client.HTTPException:
                return None
            ensure(response.status < 429, response.body)
            return response.status, response.body.decode()

        return wait_until(f"{method} {path}", attempt)

    def announce(self, show, hold_seconds):
        row = json.dumps({"seats": 10**6, "hold_seconds": hold_seconds})
        self.hearth("kv", "put", f"shows/{show}", row)

    def get(self, path):
        return json.loads(self.send("GET", path)[1])

    def hearth(self, *arguments):
        endpoints = ",".join(node.http for node in self.nodes)
        command = beside_hearthd("hearth"), "--endpoints", endpoints, "-o", "json", *arguments
        return json.loads(wait_until(arguments, lambda: run(*command)))


def start(program, *nodes):
    for node in nodes:
        node.start(hearthd=pathlib.Path(os.environ["EXAMPLES"]) / program)
    for node in nodes:
        node.await_ready()


def rules(shop):
    ann, bob = (shop.send("POST", "/accounts", f"{name}@example.com")[1] for name in ("ann", "bob"))
    ensure("address is taken" in shop.send("POST", "/accounts", "Ann@example.com")[1], "two Anns")
    for show, seconds in ("long", 600), ("brief", 1):
        shop.announce(show, seconds)

    def hold(token, show, seat):
        return shop.send("PUT", f"/shows/{show}/seats/{seat}", token=token)[0]

    ensure_equal("the limit", [200] * 4 + [409], [hold(ann, "long", seat) for seat in range(1, 6)])
    ensure_equal("refusals", [409, 404, 401],
                 [hold(bob, "long", 1), hold(bob, "long", 0), hold("forged", "long", 9)])
    ensure_equal("a page", {"seats": [3, 4], "total": 4}, shop.get("/shows/long/seats?offset=2"))
    ensure_equal("a brief hold", 200, hold(ann, "brief", 1))
    wait_until("the hold to expire", lambda: hold(bob, "brief", 1) == 200)


def buy(shop, turns, purchases, stopped):
    """Adds the address and the seats of each purchase to `purchases`."""
    while not stopped.is_set():
        email = f"{uuid.uuid4()}@example.com"
        status, token = shop.send("POST", "/accounts", email)
        # The response with the token may have been lost.
        for key in "abc" if status == 200 else "":
            shop.send("PUT", f"{SHOW}/seats/{1 + next(turns) // RIVALS}", token=token)
            request = "POST", f"{SHOW}/purchases", None, token, key
            status, seats = shop.send(*request)
            if status != 412:
                ensure_equal("a repeated purchase", (200, seats), shop.send(*request))
                purchases.append((email, json.loads(seats)))


def race(shop):
    shop.announce("opera", 600)
    turns, purchases, stopped = itertools.count(), [], threading.Event()

    def await_purchases():
        count = len(purchases) + PURCHASES_PER_STEP
        wait_until("purchases", lambda: len(purchases) >= count or any(it.done() for it in buyers))

    with ThreadPoolExecutor(BUYERS) as pool:
        buyers = [pool.submit(buy, shop, turns, purchases, stopped) for _ in range(BUYERS)]
        try:
            # This kills the leader and the queue's node at least once.
            for node in shop.nodes:
                await_purchases()
                node.kill()
                await_purchases()
                start("tickets", node)
            for node in shop.nodes:
                node.kill()
            start("tickets", *shop.nodes)
            await_purchases()
        finally:
            stopped.set()
        for buyer in buyers:
            buyer.result()
    return purchases


def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with Sandbox("tickets", None) as sandbox:
        shop = Shop(sandbox)
        rules(shop)
        sandbox.passed("accounts and seats are unique, holds expire, and buyers have a limit")

        purchases = race(shop)
        seats = [seat for _, seats in purchases for seat in seats]
        ensure_equal("seats sold once", len(seats), len(set(seats)))
        wait_until("the queue to drain",
                   lambda: shop.hearth("kv", "list", "--count", "hearth/queues/")["count"] == 0)
        sales = shop.get(SHOW)
        ensure_equal("seats in the new index", len(seats), sales["sold"])
        ensure_equal("confirmations", len(purchases), sales["confirmations"])
        mails = (re.match(r"To: (\S+).*(\[.*\])", path.read_text(), re.DOTALL)
                 for path in sandbox.directory.glob("outbox/*"))
        ensure_equal("mails", sorted(purchases), sorted((it[1], json.loads(it[2])) for it in mails))
        shop.hearth("cluster", "verify")
        sandbox.passed(f"{len(purchases)} purchases through six kills and the rollout of an index")


if __name__ == "__main__":
    main()
