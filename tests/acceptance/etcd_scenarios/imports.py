"""`hearth kv import`, `hearth age import` and `hearth table` with the output of real programs."""

import base64
import http.server
import json
import os
import random
import subprocess
import threading
import urllib.parse

import requests

from . import tables
from .cluster import Cluster
from .patroni import POSTGRES, create_home
from .sandbox import (
    TIMEOUT_SECONDS, Sandbox, beside_hearthd, ensure, ensure_equal, kill, run, wait_until,
)

VALUES = {
    "binary": bytes(range(256)),
    "empty": b"",
    "folder/": b"",
    "looks like Base64": b"dGVzdA==",
    'é <&> "%\\': "é\r\n".encode(),
    "large": random.Random(1).randbytes(400_000),
}
AGES = {
    "Ada": [36, 7, 36],
    'Lovelace, "Ada"': [0],
    "two\nlines": [150],
    "carriage\r\nreturn": [5],
    "\\.": [1],
    " Zoë ": [2],
    "NULL": [3],
    "name": [4],
    "a/b?c%20": [6, 6],
}


def hearth_command(endpoints, *arguments):
    # With discovery, requests could bypass a test's proxy.
    return [beside_hearthd("hearth"), "--endpoints", ",".join(endpoints), "--timeout", "60s",
            "--no-discovery", *arguments]


def hearth(cluster, *arguments, **options):
    return run(*hearth_command(cluster.http, *arguments), **options)


def request(method, address, path, **options):
    response = requests.request(
        method, f"http://{address}{path}", timeout=TIMEOUT_SECONDS, **options
    )
    response.raise_for_status()
    return response


def get(cluster, path, **params):
    address = cluster.http[min(cluster.processes)]
    return wait_until(path, lambda: request("GET", address, path, params=params)).json()


def stored_items(cluster, prefix):
    page = get(cluster, "/v1/kv", prefix=prefix, values="true", limit=1000)
    return {item["key"].removeprefix(prefix): item for item in page["items"]}


def stored_values(cluster, prefix):
    items = stored_items(cluster, prefix)
    return {key: base64.b64decode(item["value"]) for key, item in items.items()}


def stored_ages(cluster, names):
    paths = {name: f"/age/{urllib.parse.quote(name, safe='')}" for name in names}
    return {name: [age for _, age in get(cluster, path)] for name, path in paths.items()}


def ensure_refused(cluster, command, text, reason):
    def contents():
        return get(cluster, "/v1/kv", limit=1, count="true")["count"], get(cluster, "/age/Bob")

    before = contents()
    error = hearth(cluster, command, "import", stdin=text, status=1)
    ensure(reason in error, f"expected '{reason}' in: {error}")
    ensure_equal("the contents after a refused import", before, contents())


def from_hearth(sandbox, cluster):
    # More than one page and one batch, by both number and size.
    values = VALUES | {f"many/{index:04}": b"x" for index in range(1001)}
    values |= {f"largest/{index}": b"%d" % index * (1536 << 10) for index in range(3)}
    lines = [{"key": f"own/{key}", "value_base64": base64.b64encode(value).decode()}
             for key, value in values.items()]
    hearth(cluster, "kv", "import", stdin="\n".join(map(json.dumps, lines)))
    hearth(cluster, "kv", "put", "own/timed/a", "v", "--ttl", "1h", "--content-type", "a/b")
    session = request("POST", cluster.http[0], "/v1/sessions?ttl=1h").json()["session"]
    request("PUT", cluster.http[0], f"/v1/kv/own/timed/web?session={session}", data="192.0.2.1")
    revision = get(cluster, "/v1/kv", limit=1)["revision"]
    hearth(cluster, "session", "close", session)
    hearth(cluster, "kv", "delete", "--prefix", "own/", "--yes")

    text = hearth(cluster, "kv", "export", "own/", "--revision", revision)
    exported = [json.loads(line) for line in text.split("\n")[1:-2]]
    ensure_equal("the exported keys", values | {"timed/a": b"v", "timed/web": b"192.0.2.1"}, {
        line["key"].removeprefix("own/"):
            line["text"].encode() if "text" in line else base64.b64decode(line["value_base64"])
        for line in exported
    })
    text = hearth(cluster, "kv", "export", "own/timed/", "--revision", revision)
    ensure_refused(cluster, "kv", text, "--skip-session-keys")
    hearth(cluster, "kv", "import", "--skip-session-keys", stdin=text)
    items = stored_items(cluster, "own/")
    ensure_equal("the imported keys", ["timed/a"], list(items))
    ensure_equal("the content type", "a/b", items["timed/a"]["content_type"])
    ensure(items["timed/a"]["expires_in_ms"], "the TTL was lost")
    sandbox.passed("hearth kv export")


def start_postgres(sandbox):
    """Returns a command that runs its next argument in a new server."""
    home, (host, port) = sandbox.directory / "postgres", sandbox.address().split(":")
    unprivileged = create_home(home)
    run(*unprivileged, POSTGRES / "initdb", "--no-sync", "--no-locale", "--encoding=UTF8",
        "--username=postgres", home / "data")
    (home / "data/pg_hba.conf").write_text("host all all 127.0.0.0/8 trust\n")
    server = sandbox.start("postgres", *unprivileged, POSTGRES / "postgres", "-D", home / "data",
                           "-h", host, "-p", port, "-k", "")
    # A clean shutdown releases the server's shared memory.
    sandbox.callback(server.wait, TIMEOUT_SECONDS)
    sandbox.callback(server.terminate)
    os.environ |= {"PGHOST": host, "PGPORT": port, "PGUSER": "postgres"}
    psql = [POSTGRES / "psql", "--no-psqlrc", "-c"]
    wait_until("PostgreSQL", lambda: run(*psql, "SELECT 1"))
    return psql


def from_postgres(sandbox, cluster, psql):
    rows = ",".join(f"($${name}$$, {age})" for name, ages in AGES.items() for age in ages)
    run(*psql, "CREATE TABLE ages (id serial, name text, age int);"
        f"INSERT INTO ages (name, age) VALUES {rows}")

    def export(options):
        # Text mode would change the carriage return.
        query = f"COPY (SELECT name, age FROM ages ORDER BY id) TO STDOUT {options}"
        return subprocess.check_output([*psql, query], timeout=TIMEOUT_SECONDS).decode()

    def import_ages(text, *flags):
        return json.loads(hearth(cluster, "age", "import", "-o", "json", *flags, stdin=text))

    hearth(cluster, "age", "put", "Ada", 99)
    error = hearth(cluster, "age", "import", stdin=export("CSV"), status=1)
    ensure('names, such as "Ada"' in error, error)
    counts = import_ages(export("CSV HEADER"), "--skip-conflicts")
    ensure_equal("with a conflict", {"added": 9, "present": 0, "skipped": 3}, counts)
    hearth(cluster, "age", "delete", "Ada")
    for options, added in ("CSV", 3), ("CSV HEADER FORCE QUOTE *", 0):
        counts = import_ages(export(options))
        ensure_equal(options, {"added": added, "present": 12 - added, "skipped": 0}, counts)
    ensure_equal("the ages from PostgreSQL", AGES, stored_ages(cluster, AGES))
    run(*psql, "INSERT INTO ages (name, age) VALUES ('Bob', 1), ('Eve', NULL)")
    ensure_refused(cluster, "age", export("CSV"), "line 16: the age is NULL")
    sandbox.passed("COPY … CSV")


def start_proxy(sandbox, target, on_third_batch):
    """Forwards requests to `target`, except for the third batch. That client gets no response, and
    `on_third_batch` gets a function that sends the batch. Returns the proxy's address."""
    batches = []

    class Proxy(http.server.BaseHTTPRequestHandler):
        def forward(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))

            def send():
                return requests.request(self.command, f"http://{target}{self.path}", data=body,
                                        headers=self.headers, timeout=TIMEOUT_SECONDS)

            if self.path == "/v1/batch":
                batches.append(body)
                if len(batches) == 3:
                    return on_third_batch(send)
            response = send()
            self.send_response(response.status_code)
            self.send_header("Content-Type", response.headers.get("Content-Type", ""))
            self.send_header("Content-Length", len(response.content))
            self.send_header("Connection", "close")
            self.end_headers()
            self.wfile.write(response.content)

        do_GET = do_PUT = do_POST = do_DELETE = forward

        def log_message(self, *_):
            pass

    address = sandbox.address()
    server = http.server.ThreadingHTTPServer((sandbox.host, int(address.split(":")[1])), Proxy)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return address


def write_rows(sandbox, prefix):
    """Returns lists with repeated ages, and a file in which their rows are interleaved."""
    ages, names = [1, 1, 2, 3, 3, 1], [f"{prefix}{index}" for index in range(4)]
    text = "".join(f"{name},{age}\n" for age in ages for name in names)
    return dict.fromkeys(names, ages), sandbox.write(f"{prefix}.csv", text)


def kill_import(sandbox, cluster):
    """Kills an import whose write is in flight. Returns a function that finishes the test, so that
    other tests can run while the import's session expires."""
    lists, file = write_rows(sandbox, "killed")
    delayed, has_exited = [], threading.Event()

    def delay(send):
        delayed.append(send)
        has_exited.wait()

    proxy = start_proxy(sandbox, cluster.http[0], delay)
    process = sandbox.start("import", *hearth_command([proxy], "age", "import", file))
    wait_until("the third batch", lambda: delayed)
    kill(process)
    has_exited.set()
    ensure_equal("after the kill", dict.fromkeys(lists, [1, 1]), stored_ages(cluster, lists))

    def finish():
        hearth(cluster, "age", "import", file)
        ensure(b"lock_lost" in delayed[0]().content, "the delayed write was not rejected")
        ensure_equal("after the repetition", lists, stored_ages(cluster, lists))
        sandbox.passed("a killed import is repeated, and its delayed write is rejected")

    return finish


def kill_leader(sandbox, cluster):
    lists, file = write_rows(sandbox, "failover")
    leader = cluster.leader()

    def lose_response(send):
        send()
        cluster.kill(leader)

    proxy = start_proxy(sandbox, cluster.http[(leader + 1) % 3], lose_response)
    # The import usually succeeds, but a slow election may cost it the lock.
    wait_until("the import", lambda: run(*hearth_command([proxy], "age", "import", file)))
    ensure(leader not in cluster.processes, "the leader was not killed")
    ensure_equal("after the failover", lists, stored_ages(cluster, lists))
    sandbox.passed("a lost response and a leader kill add nothing twice")


def small_idempotency_table(sandbox):
    cluster = Cluster(sandbox, "hearth", nodes=range(1), flags=["--idempotency-keys-max=3000"])
    rows = "".join(f'{{"id":{it}}}\n' for it in range(5000))
    hearth(cluster, "table", "import", "rows", "--primary-key=id", stdin=rows)
    hearth(cluster, "age", "import", stdin="".join(f"n{it % 100},1\n" for it in range(3100)))
    ensure_equal("the ages", {"n7": [1] * 31}, stored_ages(cluster, ["n7"]))

    def send_batch(key):
        adds = [{"op": "add", "key": f"n{it}", "by": 1} for it in range(1000)]
        response = request("POST", cluster.http[0], "/v1/batch", json={"operations": adds},
                           headers={"Idempotency-Key": key})
        return [it.get("code", it.get("replayed")) for it in response.json()["results"]]

    ensure_equal("the first batch", [False] * 1000, send_batch("first"))
    ensure_equal("the second batch", {False, "idempotency_full"}, set(send_batch("second")))
    ensure_equal("the third batch", {"idempotency_full"}, set(send_batch("third")))
    ensure_equal("a retry", [True] * 1000, send_batch("first"))
    hearth(cluster, "kv", "put", "after", "1")
    sandbox.passed("imports and batches leave room in the idempotency table")


def main():
    with Sandbox("import-idempotency", None) as sandbox:
        small_idempotency_table(sandbox)
    with Sandbox("import", None) as sandbox:
        cluster = Cluster(sandbox, "hearth")
        finish_killed_import = kill_import(sandbox, cluster)
        from_hearth(sandbox, cluster)
        finish_killed_import()
        psql = start_postgres(sandbox)
        from_postgres(sandbox, cluster, psql)
        tables.check(sandbox, cluster)
        kill_leader(sandbox, cluster)


main()
