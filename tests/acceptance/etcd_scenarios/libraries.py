"""Python client libraries: etcd3gw uses the JSON gateway, and aetcd uses gRPC.

They are imported by their scenarios, because gRPC does not support a fork after it has started.
"""

import asyncio
import queue

from .cluster import Cluster
from .sandbox import TIMEOUT_SECONDS, ensure, ensure_equal


def etcd3gw_client(sandbox):
    import etcd3gw
    import etcd3gw.watch

    host, port = Cluster(sandbox).endpoints[0].split(":")
    client = etcd3gw.client(host=host, port=int(port), timeout=TIMEOUT_SECONDS)
    ensure_equal("members", 3, len(client.members()))
    ensure_equal("creates", [True, False], [client.create("kv/a", value) for value in "12"])
    ensure_equal("swaps", [True, False], [client.replace("kv/a", "1", value) for value in "34"])
    client.put("kv/b", b"\x00\xff")
    ensure_equal("prefix", [b"3", b"\x00\xff"], [value for value, _ in client.get_prefix("kv/")])
    ensure_equal("all keys", [b"kv/a", b"kv/b"], [key["key"] for _, key in client.get_all()])
    ensure_equal("deletes", [True, False], [client.delete("kv/a") for _ in range(2)])
    sandbox.passed("keys and transactions")

    events = queue.Queue()
    start = int(client.status()["header"]["revision"]) + 1
    watcher = etcd3gw.watch.Watcher(client, "leased", events.put, start_revision=start)
    sandbox.callback(watcher.stop)
    lease = client.lease(600)
    # The library parses each HTTP chunk as one message, whatever its size.
    value = b"x" * 500_000
    client.put("leased", value, lease=lease)
    ensure_equal("the lease", (600, [b"leased"]), (lease.refresh(), lease.keys()))
    ensure(0 < lease.ttl() <= 600, "the remaining TTL is out of range")
    lease.revoke()
    ensure_equal("first event", value, events.get(timeout=TIMEOUT_SECONDS)["kv"]["value"])
    ensure_equal("second event", "DELETE", events.get(timeout=TIMEOUT_SECONDS)["type"])
    sandbox.passed("leases and watches")

    first, second = client.lock("lock", 600), client.lock("lock", 600)
    results = [first.acquire(), second.acquire(), second.release(), first.release()]
    ensure_equal("lock results", [True, False, False, True, True], [*results, second.acquire()])
    sandbox.passed("locks")


def aetcd_client(sandbox):
    import aetcd

    async def check(client):
        ensure((await client.status()).leader.name in ("n0", "n1", "n2"), "unknown leader")
        await client.put(b"kv/a", b"1")
        await client.put(b"kv/\xff", b"\x00")
        swaps = [await client.replace(b"kv/a", b"1", value) for value in (b"2", b"3")]
        ensure_equal("swaps", [True, False], swaps)
        entries = [(kv.key, kv.value, kv.version) for kv in await client.get_prefix(b"kv/")]
        ensure_equal("prefix", [(b"kv/a", b"2", 2), (b"kv/\xff", b"\x00", 1)], entries)
        ensure_equal("deleted keys", 2, (await client.delete_prefix(b"kv/")).deleted)
        sandbox.passed("keys and transactions")

        watch = await client.watch(b"leased", prev_kv=True)
        events = aiter(watch)
        lease = await client.lease(600, lease_id=-42)
        await client.put(b"leased", b"1", lease=lease)
        ensure_equal("the renewed TTL", 600, (await lease.refresh()).TTL)
        ensure_equal("the lease", (-42, [b"leased"]), (lease.id, list(await lease.keys())))
        await lease.revoke()
        put, delete = await anext(events), await anext(events)
        ensure_equal("first event", ("PUT", -42), (put.kind, put.kv.lease))
        ensure_equal("second event", ("DELETE", b"1"), (delete.kind, delete.prev_kv.value))
        await watch.cancel()
        sandbox.passed("leases and watches")

        first, second = client.lock(b"lock", 600), client.lock(b"lock", 600)
        results = [await first.acquire(), await second.acquire(timeout=0), await first.release()]
        ensure_equal("lock results", [True, False, True, True], [*results, await second.acquire()])
        sandbox.passed("locks")

    async def connect(host, port):
        async with aetcd.Client(host, int(port)) as client:
            await asyncio.wait_for(check(client), TIMEOUT_SECONDS)

    asyncio.run(connect(*Cluster(sandbox).endpoints[0].split(":")))
