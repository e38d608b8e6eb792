"""Takes each limit of the manual to its default, many at once, on nodes of 256 MiB with one CPU.

One node has only the rows that the loads read, and the other is full. A request may be served or refused, but
the node must survive, and then serve a small write. The loads need root, and HEARTHD with `examples/limits`.
"""

import argparse
import asyncio
import base64
import collections
import contextlib
import json
import os
import pathlib
import re
import resource
import struct
import time
import urllib.parse

import hearth_node
from etcd_scenarios.sandbox import Sandbox, beside_hearthd, ensure

KIB, MIB = 1 << 10, 1 << 20
MEMORY_BYTES = 256 * MIB
DOCS = pathlib.Path(__file__).resolve().parents[2] / "docs"
# The rows of `notes/` are small, then from LARGE on have a megabyte, and from DENSE on take sixteen times their
# 400 KB when they are decoded.
LARGE, DENSE = 100_000, 110_000
# More than the node accepts.
CONNECTIONS = 1200
TIMEOUT_SECONDS = 600


def b64(text):
    return base64.b64encode(text.encode()).decode()


def note(number):
    return f"notes/{number:020}"


def put(key, text="", **options):
    return {"op": "put", "key": key, "text": text, **options}


def compact(value):
    return json.dumps(value, separators=(",", ":"))


def encode(body):
    return body if isinstance(body, bytes) else (body if isinstance(body, str) else compact(body)).encode()


def etcd_range(prefix, **options):
    return {"key": b64(f"{prefix}/"), "range_end": b64(f"{prefix}0"), **options}


class Node(hearth_node.Node):
    def __init__(self, sandbox, name, core):
        self.app, self.core = sandbox.address(), core
        flags = "--no-auth", "--compute-local-program-path=/bin/cat", "--compute-local-program-post"
        super().__init__(sandbox, name, *flags, f"--app-listen={self.app}", "--log-level=warn")
        self.cgroup = hearth_node.create_cgroup(sandbox, f"limits-{os.getpid()}-{name}", MEMORY_BYTES)

    def command(self, hearthd=None):
        script = f'echo $$ >{self.cgroup}/cgroup.procs && exec taskset -c {self.core} "$@"'
        return ["sh", "-c", script, "sh", *super().command(hearthd=beside_hearthd("examples") / "limits")]

    def memory_mib(self):
        status = pathlib.Path(f"/proc/{self.process.pid}/status").read_text()
        return int(found[1]) >> 10 if (found := re.search(r"RssAnon:\s+(\d+)", status)) else 0

    @contextlib.asynccontextmanager
    async def connect(self, path):
        is_own = path.startswith(("/v1/", "/age", "/cpu", "/local_program", "/metrics", "/readyz"))
        host, port = (self.etcd if path.startswith("/v3/") else self.http if is_own else self.app).split(":")
        reader, writer = await asyncio.open_connection(host, port)
        try:
            yield reader, writer
        finally:
            writer.transport.abort()

    async def send(self, line, body="", headers="", linger=None):
        """Returns the status, or 0 if the node closes the connection first, and the start of the rest.

        With `linger`, the response is left unread, and the connection open until that has returned.
        """
        body = encode(body)
        close = "" if linger else "connection: close\r\n"
        head = f"{line} HTTP/1.1\r\nhost: localhost\r\n{close}content-length: {len(body)}\r\n{headers}\r\n"
        status, text = 0, b""
        with contextlib.suppress(ConnectionError):
            async with self.connect(line.split()[1]) as (reader, writer):
                writer.writelines([head.encode(), body] if body else [head.encode()])
                status = int((await reader.readline())[9:12] or 0)
                while not linger and (chunk := await reader.read(MIB)):
                    text = text if len(text) > 64 * KIB else text + chunk
                if linger and status < 300:
                    await linger()
        return status, text.partition(b"\r\n\r\n")[2].decode(errors="replace")

    async def call(self, line, body="", expected=()):
        """Repeats a request while the node is busy, and fails on an error."""
        while (response := await self.send(line, body))[0] in (429, 503, 504):
            await asyncio.sleep(0.1)
        ensure(200 <= response[0] < 300 or response[0] in expected, f"{line:.80}: {response}")
        return response

    async def write(self, operations, batch=5000):
        """Returns whether all operations fit."""
        for first in range(0, len(operations), batch):
            if (await self.call("POST /v1/txn", {"then": operations[first : first + batch]}, [507]))[0] == 507:
                return False
        return True

    async def session(self):
        """Returns a new session, or on a full node one that does not exist."""
        return json.loads((await self.call("POST /v1/sessions?ttl=1m", "", [507]))[1]).get("session", 1)


def many(count, line, body="", headers="", linger_seconds=0, rounds=1):
    """Returns a load of `count` clients at once. In `line` and `headers`, {n} is the number of the request."""

    async def load(node):
        data = encode(body() if callable(body) else body)
        linger = (lambda: asyncio.sleep(linger_seconds)) if linger_seconds else None

        async def client(first):
            numbers = range(first * rounds, (first + 1) * rounds)
            return [(await node.send(line.format(n=n), data, headers.format(n=n), linger))[0] for n in numbers]

        return [status for part in await asyncio.gather(*map(client, range(count))) for status in part]

    return load


def together(*loads):
    async def load(node):
        return [status for part in await asyncio.gather(*(it(node) for it in loads)) for status in part]

    return load


def raw(count, path, data):
    """Returns a load of connections that send `data`, and stay open without reading."""

    async def client(node):
        with contextlib.suppress(ConnectionError):
            async with node.connect(path) as (_, writer):
                writer.write(data)
                await asyncio.sleep(1.5)
        return 200

    return lambda node: asyncio.gather(*(client(node) for _ in range(count)))


def http2(count, path, headers=(), flags=0x5, data=b""):
    """Returns a load of connections with 100 streams each. The flags end the headers, and also the request."""

    def frame(kind, flags, stream, payload):
        return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload

    def text(value):
        rest = len(value) - 127
        return (bytes([len(value)]) if rest < 0 else bytes([127, rest & 127 | 128, rest >> 7])) + value.encode()

    method = "POST" if data else "GET"
    fields = (":method", method), (":scheme", "http"), (":authority", "localhost"), (":path", path), *headers
    block = b"".join(b"\0" + text(name) + text(value) for name, value in fields)
    streams = (frame(1, flags, it, block) + (data and frame(0, 0, it, data)) for it in range(1, 200, 2))
    listener = "/v3/" if path.startswith("/etcdserverpb") else path
    return raw(count, listener, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, 0, 0, b"") + b"".join(streams))


def grpc_streams(method, message):
    data = struct.pack(">BI", 0, len(message)) + message
    return http2(300, f"/etcdserverpb.{method}", [("content-type", "application/grpc")], 0x4, data)


async def range_deletes(node):
    await node.write([put(f"scratch/{n}") for n in range(100_000)])
    etcd = many(8, "POST /v3/kv/deleterange", etcd_range("scratch", prev_kv=True))
    return await together(many(8, "DELETE /v1/kv?prefix=scratch/"), etcd, many(600, "GET /v1/kv/x?consistency=local"))(node)


async def session_with_keys(node):
    session = await node.session()
    if session != 1:
        await node.write([put(f"scratch/{n}", session=session) for n in range(99_000)])
    locks = await many(50, f"PUT /v1/locks/own{{n}}?session={session}", rounds=20)(node)
    lists = await many(32, "POST /v3/lease/timetolive", {"ID": session, "keys": True})(node)
    return [*locks, *lists, (await node.send(f"DELETE /v1/sessions/{session}"))[0]]


async def lock_waiters(node):
    sessions = await asyncio.gather(*(node.session() for _ in range(2000)))
    lines = (f"PUT /v1/locks/busy?permits=1000&wait=2s&session={it}" for it in sessions)
    return [status for status, _ in await asyncio.gather(*map(node.send, lines))]


async def indexed_rows(node):
    names = [urllib.parse.quote(f"scratch/:by:f{n}", safe="") for n in range(32)]
    for name in names:
        await node.call(f"PUT /v1/indexes/{name}", "", [507])
    rows = [(40, "x" * 2690), (10_000, 1)]
    rows = [(count, compact({f"f{n}": value for n in range(32)})) for count, value in rows]
    bodies = ({"then": [put(f"scratch/{count}/{n}", row) for n in range(count)]} for count, row in rows)
    statuses = await together(*(many(4, "POST /v1/txn", body) for body in bodies))(node)
    for name in names:
        await node.call(f"DELETE /v1/indexes/{name}", "", [404])
    return statuses


async def indexes(node):
    name = "t{n}%2F:by:" + "f" * 230
    return [*await many(64, f"PUT /v1/indexes/{name}", rounds=64)(node), *await many(32, "GET /v1/indexes")(node),
            *await many(64, f"DELETE /v1/indexes/{name}", rounds=64)(node)]


async def followers(node):
    """The search index, the row check and the backfill each derive work from these writes."""
    rows = [{"tags": list(range(n * 8000, (n + 1) * 8000)), "is_stale": True} for n in range(200)]
    rows += [{"tags": list(range(220_000))}, {"data": [0] * 750_000}, {"text": " ".join(map(str, range(220_000)))}]
    keys = [note(2 * LARGE + n) for n in range(len(rows))]
    await node.write([put(key, compact(row)) for key, row in zip(keys, rows)], batch=2)
    await node.write([{"op": "delete", "key": key} for key in keys])
    return [(await node.call("POST /search/rows/1"))[0]]


LONG_KEY = "scratch/{n}".ljust(16 * KIB - 8, "k")
PADDING = "".join(f"x-{n}: {'x' * 310}\r\n" for n in range(96))
LOADS = {
    "long keys": many(1000, f"PUT /v1/kv/{LONG_KEY}"),
    "large values": together(
        many(100, "PUT /v1/kv/scratch/{n}", "x" * (3 * MIB // 2)),
        many(300, f"GET /v1/kv/{note(LARGE)}", linger_seconds=1),
    ),
    "ages": together(
        many(1000, "PUT /age", compact({"name": "n" * 256, "age": 1}).ljust(64 * KIB), "content-type: application/json\r\n"),
        many(1000, "GET /ages"),
    ),
    "transactions": together(
        many(12, "POST /v1/txn", lambda: {
            "if": [{"key": f"absent/{n}", "exists": False} for n in range(10_000)],
            "then": [put(f"scratch/{n}", "x" * 350) for n in range(10_000)],
        }),
        many(32, "POST /v1/txn", {"then": [{"op": "get", "key": note(LARGE + n)} for n in range(3)]}, linger_seconds=1),
    ),
    "range deletes": range_deletes,
    "batches": together(
        many(24, "POST /v1/batch", lambda: {"operations": [put(f"scratch/{n}", "x" * 4000) for n in range(1000)]}),
        many(100, "POST /v1/batch", {"operations": [{"op": "get", "key": note(n)} for n in range(1000)]}),
    ),
    "pages": together(
        many(64, f"GET /v1/kv?start={note(LARGE)}&limit=1000", linger_seconds=1),
        many(64, "GET /v1/tables/notes/?reverse=true&limit=1000", linger_seconds=1),
        many(200, "GET /v1/changes?limit=1000"),
    ),
    "tables": together(
        many(64, "GET /v1/tables"),
        many(16, "POST /v1/tables/notes/", lambda: {"rows": [{"row": compact({"data": [0] * 2000})}] * 1000}),
    ),
    "a session with keys": session_with_keys,
    "lock waiters": lock_waiters,
    "sessions": many(500, "POST /v1/sessions?ttl=2s", rounds=10),
    "idempotency keys": many(500, "PUT /v1/kv/scratch/{n}", "", "idempotency-key: k{n}\r\n"),
    "unfinished headers": together(
        raw(CONNECTIONS, "/v1/", f"GET /v1/kv/x HTTP/1.1\r\n{PADDING}".encode()),
        raw(600, "/", f"GET / HTTP/1.1\r\n{PADDING}".encode()),
    ),
    "idle connections": many(CONNECTIONS, "PUT /v1/kv/scratch/x", "x" * 200 * KIB, PADDING, linger_seconds=1),
    "small requests": together(many(1100, "PUT /v1/kv/scratch/{n}", rounds=2), many(1100, "GET /v1/kv/x", rounds=2)),
    "HTTP/2 streams": together(http2(300, f"/v1/kv/{note(LARGE)}"), http2(CONNECTIONS, "/v1/txn", (), 0x4, b"{")),
    "HTTP/2 headers": together(*(
        http2(100, path, [("x-padding", "x" * 16_000), ("content-type", "application/grpc")], 0x4, b"\0")
        for path in ("/v1/txn", "/etcdserverpb.KV/Put")
    )),
    "reports": together(many(300, "GET /metrics", linger_seconds=1), many(20, "GET /v1/diagnose"), many(20, "GET /v1/backup", linger_seconds=1)),
    "watches": together(
        many(CONNECTIONS, "GET /v1/watch?prefix=notes/&after=1", linger_seconds=1),
        http2(100, "/v1/watch?prefix=scratch/"),
    ),
    "election and log streams": together(
        many(1500, "GET /v1/elections/e?watch=true", linger_seconds=1),
        many(500, "GET /v1/logs?follow=true", linger_seconds=1),
    ),
    "etcd watches": grpc_streams("Watch/Watch", b"\x0a\x03\x0a\x01k"),
    "etcd keepalives": grpc_streams("Lease/LeaseKeepAlive", b"\x08\x01"),
    "etcd writes": many(100, "POST /v3/kv/put", lambda: {"key": b64("scratch/x"), "value": b64("x" * 1500 * KIB)}),
    "etcd ranges": together(
        many(4, "POST /v3/kv/range", etcd_range("notes"), linger_seconds=0.3),
        many(4, "POST /v3/kv/range", etcd_range("notes", sort_target="VALUE")),
        many(16, "POST /v3/kv/range", etcd_range("notes", sort_target="MOD", keys_only=True), linger_seconds=0.1),
    ),
    "etcd transactions": many(16, "POST /v3/kv/txn", {"success": [
        {"request_put": {"key": b64("scratch/x")}},
        *({"request_range": {"key": b64(note(n * 780)), "range_end": b64(note(n * 780 + 780))}} for n in range(127)),
    ]}),
    "programs": together(many(24, "POST /local_program", "x" * 16 * MIB), many(500, "GET /cpu?count=10")),
    "indexed rows": indexed_rows,
    "indexes": indexes,
    "library lists": together(many(8, "GET /list/0/100000"), many(16, f"GET /list/{LARGE}/40")),
    "dense lists": together(many(4, f"GET /list/{DENSE}/30"), many(8, f"GET /list/{DENSE}/2")),
    "library transactions": together(
        many(8, "POST /transact/get/9999/0"), many(8, "POST /transact/put/9999/350"), many(32, "POST /transact/enqueue/15/262000"),
    ),
    "bulk changes": many(8, "POST /for_each/0/20000"),
    "live queries": together(
        many(400, "GET /live/0/20", linger_seconds=1), many(16, "GET /live/0/1000", linger_seconds=1),
        many(16, f"GET /live/{LARGE}/30", linger_seconds=1),
    ),
    "search texts": together(
        many(75, "POST /search/rows/20", " or ".join(f"w{n}" for n in range(512))),
        many(75, "POST /search/rows/20", " ".join(f'"note w{n}"' for n in range(100))),
    ),
    "search conditions": together(
        many(32, "POST /search/conditions/1000"), many(8, "POST /search/conditions/1000000"),
        many(16, "POST /search/values/100000"), many(4, "POST /search/values/100000000"), many(8, "POST /search/orders/1000000"),
    ),
    "search rows": together(many(150, "POST /search/filter/0"), many(8, "POST /search/rows/100000"), many(8, "POST /search/rows/20")),
    "search pages": together(many(16, "POST /search/last/60"), many(8, "POST /search/last/1")),
    "followers": followers,
}
# The loads that come nearest to the limit, and are quick without optimisation.
QUICK = "idle connections", "HTTP/2 streams", "library transactions", "dense lists", "search pages"

# For each row of a table of limits, how its first cell begins, and its load. `None` is a limit that takes no
# memory of a node beyond its quota, such as a time.
LIMITS = {
    "reference/limits.md": {
        "Key": "long keys", "Value": "large values", "Age list name": "ages", "JSON body": "ages",
        "Steps of a transaction": "transactions", "Size of a transaction": "transactions",
        "Range delete": "range deletes", "Batch": "batches", "Page of keys": "pages", "Tables": "tables",
        "Columns in an import": "tables", "One row in a file": None, "Keys and locks per session": "a session with keys",
        "Holders and waiters": "lock waiters", "API tokens": None, "Path and query": "long keys",
        "Request line and headers": "unfinished headers", "Concurrent requests per connection": "HTTP/2 streams",
        "Current data": "large values", "Writes in flight": "small requests",
        "Linearizable reads in flight": "small requests", "Queued writes": "small requests",
        "Batch operations in flight": "batches", "Request and response buffers": "idle connections",
        "Buffers for": "reports", "Watches, live queries": "election and log streams",
        "Those of them that are HTTP": "watches", "Idempotency table": "idempotency keys",
        "Sessions, including": "sessions",
    },
    "reference/http.md": {
        "Time to send the preface": None, "Concurrent streams": "HTTP/2 streams", "Header list size": "HTTP/2 headers",
        "Time to send a body": None, "Flow-control window": "HTTP/2 headers", "Time without reading": None,
        "Idle time": None, "Stream resets": None,
    },
    "service/etcd.md": {
        "Key": "long keys", "Write request": "etcd writes", "Request to a method without a role": None,
        "`Range` response": "etcd ranges", "Memory for the keys": "etcd ranges", "Compares, or": "etcd transactions",
        "Nested transactions": "etcd transactions", "Keys that one `Txn`": "etcd transactions",
        "Results of one": "etcd transactions", "Keys in the ranges": "range deletes",
        "Leases, including": "a session with keys", "Lease ID": None, "Watches, keepalive": "etcd keepalives",
        "Health watches": "etcd watches", "Users and roles": None,
    },
    "service/local-program.md": {
        "Input of a call": "programs", "Inputs and outputs": "programs", "Run time": None,
        "Writable memory": None, "Size of a file": None, "Standard error": None,
    },
    "applications/transactions.md": {
        "Keys and lists read": "library transactions", "Keys written": "library transactions",
        "Keys in deleted ranges": "range deletes", "Those keys and their index": "indexed rows",
        "Size of the commit": "library transactions", "Data read by one run": "live queries",
        "Time for one run": None, "Time for retries": None, "Time in the queue": None,
    },
    "applications/indexes.md": {
        "Indexed fields": "indexed rows", "Name of an index": "indexes", "Indexes of one row": "indexed rows",
        "Indexes of a cluster": "indexes",
    },
    "applications/lists-and-search.md": {
        "8 fields": "followers", "8,192 bytes": "search texts", "100 occurrences": "search texts",
        "1,000 conditions": "search conditions", "100,000 rows": "search rows", "64 MiB": "search pages",
        "One second": None,
    },
}


def check_table():
    """Fails unless LIMITS has exactly the rows of the manual's tables of limits."""
    tables = r"^\| (?:Limit|Item \| (?:Limit|Maximum)|Resource \| Total) \|.*\n.*\n((?:\|.*\n)+)"
    for page in DOCS.rglob("*.md"):
        name = str(page.relative_to(DOCS))
        cells = re.findall(r"^\| (.*?) \|", "".join(re.findall(tables, page.read_text(), re.MULTILINE)), re.MULTILINE)
        loads = LIMITS.get(name, {})
        found = [max(filter(cell.startswith, loads), key=len, default=cell) for cell in cells]
        differences = collections.Counter(found)
        differences.subtract(list(loads))
        wrong = [cell for cell, count in differences.items() if count]
        ensure(not wrong, f"{name} and LIMITS in {__file__} differ in {wrong}. Give each limit a load")
        ensure(set(loads.values()) <= {None, *LOADS}, f"{name} has a load that does not exist")


async def prepare(node):
    await node.write([put(note(n), compact({"text": f"note w{n}"})) for n in range(LARGE)])
    # Decoded, a row takes twice its size.
    large = compact({"data": ["x" * 62] * 16_000})
    await node.write([put(note(LARGE + n), large) for n in range(60)], batch=3)
    dense = compact({"data": [0] * 200_000})
    await node.write([put(note(DENSE + n), dense) for n in range(30)], batch=5)
    await node.call("POST /search/rows/1")
    await node.call("PUT /v1/kv/marker")


async def fill(node):
    for batch in 5000, 100:
        while await node.write([put(f"filler/{time.time_ns()}/{n}".ljust(200, "x")) for n in range(batch)]):
            pass


async def run_load(node, name):
    """Returns whether any request was served."""
    started, peak_mib = time.monotonic(), 0
    task = asyncio.ensure_future(asyncio.wait_for(LOADS[name](node), TIMEOUT_SECONDS))
    while node.process.poll() is None and not (await asyncio.wait([task], timeout=0.05))[0]:
        peak_mib = max(peak_mib, node.memory_mib())
    await asyncio.sleep(0.05)
    ensure(node.process.poll() is None, f"{name}: the {node.name} node has ended, after {peak_mib} MiB")
    statuses = dict(sorted(collections.Counter(task.result()).items()))
    print(f"{node.name:5} {name:24} {time.monotonic() - started:4.1f} s {peak_mib:3} MiB {statuses}", flush=True)
    await node.call("PUT /v1/kv/marker")
    while (await node.call("DELETE /v1/kv?prefix=scratch/", "", [413]))[0] == 413:
        for digit in range(10):
            await node.call(f"DELETE /v1/kv?prefix=scratch/{digit}", "", [413])
    return any(200 <= status < 300 for status in statuses)


async def run_loads(node, names):
    await prepare(node)
    for name in names:
        if node.name == "full":
            await fill(node)
        # A load that is only refused proves nothing. The node may have yet to return the memory of the last.
        deadline = time.monotonic() + 60
        while not await run_load(node, name) and node.name == "empty":
            ensure(time.monotonic() < deadline, f"{name}: nothing was served")
            await asyncio.sleep(2)


async def run_all(nodes, names):
    await asyncio.gather(*(run_loads(node, names) for node in nodes))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--table-only", action="store_true", help="only check that each limit has a load")
    parser.add_argument("--quick", action="store_true", help="only the loads that suit a debug build")
    parser.add_argument("loads", nargs="*", metavar="LOAD", help="by default, all")
    options = parser.parse_args()
    check_table()
    if options.table_only:
        return
    resource.setrlimit(resource.RLIMIT_NOFILE, [resource.getrlimit(resource.RLIMIT_NOFILE)[1]] * 2)
    # /tmp is often in memory, where files would count towards the limit.
    with Sandbox("limits", options, "/var/tmp") as sandbox:
        cores = sorted(os.sched_getaffinity(0))
        nodes = [Node(sandbox, "empty", cores[0]), Node(sandbox, "full", cores[-1])]
        for node in nodes:
            node.start()
            node.await_ready()
        asyncio.run(run_all(nodes, options.loads or (QUICK if options.quick else LOADS)))
        sandbox.passed("both nodes have survived every load")


if __name__ == "__main__":
    main()
