"""Exchanges snapshot files between single nodes of etcd and Hearth."""

import json
import os
import shutil

from .sandbox import beside_hearthd, ensure, ensure_equal, run, wait_until

BUMP = 1_000_000
# Lua's cjson rounds numbers from here on.
REVISION_LIMIT = 10**14


def exchange(sandbox):
    os.chdir(sandbox.directory)
    store, hearth = Store(sandbox), beside_hearthd("hearth")

    def restore(name, file, *flags, status=0):
        return run(hearth, "backup", "restore", file, "--data-dir", name, "--name", "n1", *flags,
                   status=status)

    def restore_in_etcd(name, file):
        run("etcdutl", "snapshot", "restore", file, "--data-dir", name, "--mark-compacted",
            "--bump-revision", BUMP)
        store.start_etcd(name)

    store.start_etcd("first")
    store.etcdctl("put", "a", "1")
    leases = {store.etcdctl("lease", "grant", "600").split()[1] for _ in range(5)}
    store.etcdctl("snapshot", "save", "leases.db")
    restore("leases", "leases.db", "--keep-revision")
    store.start_hearth("leases")
    brief = store.etcdctl("lease", "grant", "1").split()[1]
    wait_until("the expiry", lambda: brief not in store.etcdctl("lease", "list"))
    ensure_equal("leases", leases, set(store.etcdctl("lease", "list").split()[3:]))
    sandbox.passed("a snapshot may have more leases than revisions")

    restore_in_etcd("bumped", "leases.db")
    store.etcdctl("put", "b", "2")
    revision, keys = store.contents()
    store.etcdctl("snapshot", "save", "bumped.db")
    store.etcdctl("put", "k" * 100_000, "")
    store.etcdctl("snapshot", "save", "long-key.db")
    store.etcdctl("del", "--prefix", "k")
    store.stop()
    shutil.copy("bumped/member/snap/db", "copied.db")
    for file, reason in ("long-key.db", "cannot store"), ("copied.db", "--skip-hash-check"):
        refusal = run(hearth, "backup", "inspect", file, status=1)
        ensure(reason in refusal, refusal)
        ensure_equal("refusal", refusal, restore("refused", file, status=1))
    run(hearth, "backup", "inspect", "copied.db", "--skip-hash-check")
    restore("copied", "copied.db", "--skip-hash-check", "--keep-revision")
    store.start_hearth("copied")
    ensure_equal("contents of a copied database", (revision + 3, keys), store.contents())
    sandbox.passed("an inspection refuses what a restore refuses")

    restore("kept", "bumped.db", "--keep-revision")
    store.start_hearth("kept")
    ensure_equal("contents", (revision + 1, keys), store.contents())
    store.etcdctl("put", "c", "resumed")
    for start, expected in (revision + 1, "resumed"), (revision, "compacted"):
        name = f"watch-{expected}"
        sandbox.start(name, "etcdctl", "--endpoints", store.address, "watch", "c", "--rev", str(start))
        wait_until(f"a {expected} watch", lambda: expected in sandbox.log(name))
    sandbox.passed("a switch continues the revisions of a bumped etcd, and a current watch resumes")

    store.etcdctl("snapshot", "save", "own.db")
    for name, file in ("own", "own.db"), ("ahead", "bumped.db"):
        restore(name, file)
        store.start_hearth(name)
        earlier, (revision, keys) = revision, store.contents()
        ensure(earlier + 2 < revision < REVISION_LIMIT, f"{name} starts at {revision}")
    store.etcdctl("snapshot", "save", "back.db")
    restore_in_etcd("back", "back.db")
    ensure_equal("contents after the way back", (revision + BUMP, keys), store.contents())
    sandbox.passed("other restores never repeat a revision, and etcdutl bumps it further")


class Store:
    """One node at a time, at one address."""

    def __init__(self, sandbox):
        self.sandbox, self.process = sandbox, None
        self.address, self.peer, self.http = (sandbox.address() for _ in range(3))

    def start_etcd(self, name):
        url = f"http://{self.address}"
        self.start(name, "etcd", "--listen-client-urls", url, "--advertise-client-urls", url,
                   "--listen-peer-urls", f"http://{self.peer}")

    def start_hearth(self, name):
        self.start(name, os.environ["HEARTHD"], "--etcd-listen", self.address, "--http-listen",
                   self.http, "--peer-listen", self.peer, "--compute-cpu-pool=0")

    def start(self, name, *command):
        self.stop()
        self.process = self.sandbox.start(name, *command, "--data-dir", name)
        wait_until(name, lambda: self.etcdctl("get", "a", "-w", "json"))

    def stop(self):
        if self.process:
            self.process.terminate()
            self.process.wait()

    def etcdctl(self, *arguments):
        return run("etcdctl", "--endpoints", self.address, "--command-timeout=30s", *arguments)

    def contents(self):
        response = json.loads(self.etcdctl("get", "", "--from-key", "-w", "json"))
        return response["header"]["revision"], response["kvs"]
