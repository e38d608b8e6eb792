"""Patroni with two PostgreSQL servers."""

import json
import os
import pwd
import subprocess
import time

import requests

from .cluster import NODES, Cluster
from .sandbox import (TIMEOUT_SECONDS, TOOLS, beside_hearthd, ensure, ensure_equal, kill, run,
                      wait_until)

# The lowest TTL that Patroni accepts. It requires loop_wait + 2 * retry_timeout <= ttl.
TIMING_SECONDS = {"ttl": 20, "loop_wait": 2, "retry_timeout": 9}
POSTGRES = TOOLS / "conda/bin"


def create_home(home):
    """Creates a directory for PostgreSQL. Returns the command prefix that runs it as the owner."""
    home.mkdir()
    if os.geteuid() != 0:
        return []
    # PostgreSQL refuses to run as root. The capability lets `nobody` read the tools in root's
    # checkout, and the secure bit makes access(2) respect it.
    user = pwd.getpwnam("nobody")
    os.chown(home, user.pw_uid, user.pw_gid)
    return [
        "setpriv", f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}", "--clear-groups",
        "--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search",
        "--securebits=+no_setuid_fixup",
    ]


class Member:
    """One Patroni process and its PostgreSQL server."""

    def __init__(self, sandbox, cluster, name):
        self.name, self.api, self.database = name, sandbox.address(), sandbox.address()
        self.home = sandbox.directory / name
        self.unprivileged = create_home(self.home)
        configuration = sandbox.write(f"{name}.yml", json.dumps({
            "scope": "test",
            "name": name,
            "etcd3": {"hosts": cluster.endpoints, "username": "patroni", "password": "secret"},
            "restapi": {"listen": self.api, "connect_address": self.api},
            "bootstrap": {"dcs": TIMING_SECONDS, "initdb": ["no-sync", "no-locale"]},
            "watchdog": {"mode": "off"},
            "postgresql": {
                "listen": self.database,
                "connect_address": self.database,
                "bin_dir": str(POSTGRES),
                "data_dir": str(self.home / "data"),
                "pgpass": str(self.home / "pgpass"),
                "authentication": {
                    "superuser": {"username": "postgres"},
                    "replication": {"username": "replicator"},
                },
                "pg_hba": [f"host {name} all 127.0.0.0/8 trust" for name in ("all", "replication")],
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
                "parameters": {"unix_socket_directories": "", "shared_buffers": "16MB"},
            },
        }))
        self.process = sandbox.start(
            name, *self.unprivileged, "env", f"HOME={self.home}", TOOLS / "python/bin/patroni",
            configuration,
        )
        sandbox.callback(self.crash)

    def crash(self):
        """Stops both programs without releasing the leader key."""
        kill(self.process)
        # The server has its own session. This fails if it is not running, which is harmless.
        subprocess.run(
            [*self.unprivileged, POSTGRES / "pg_ctl", "stop", "-m", "immediate", "-D", "data"],
            cwd=self.home, capture_output=True, timeout=TIMEOUT_SECONDS,
        )

    def get(self, path):
        return requests.get(f"http://{self.api}/{path}", timeout=10)

    def await_contact(self, after):
        """Waits until Patroni reaches the store after the given Unix time."""
        wait_until(
            f"{self.name} to reach the store",
            lambda: self.get("patroni").json()["dcs_last_seen"] > after,
        )

    def sql(self, statement):
        url = f"postgresql://postgres@{self.database}/postgres"
        return run(POSTGRES / "psql", "-XAt", url, "-c", statement).strip()


def failover(sandbox):
    """With BASELINE_HEARTHD, the store starts on that release, and its restarts upgrade it."""
    baseline = os.environ.get("BASELINE_HEARTHD")
    cluster = Cluster(sandbox, hearthd=baseline)
    cluster.hearthd = None
    primary = Member(sandbox, cluster, "first")
    wait_until("a primary", lambda: primary.get("primary").ok)
    replica = Member(sandbox, cluster, "second")
    wait_until("a replica", lambda: replica.get("replica").ok)

    def replicate(row):
        primary.sql(f"INSERT INTO rows VALUES ({row})")
        wait_until("replication", lambda: replica.sql("SELECT max(n) FROM rows") == str(row))

    primary.sql("CREATE TABLE rows (n int)")
    replicate(1)
    sandbox.passed("a primary is elected and a replica follows it")

    leader_key = cluster.get("/service/test/leader")["kvs"]
    for command in ("user add root:secret", "user grant-role root root", "user add patroni:secret",
                    "role add patroni", "user grant-role patroni patroni",
                    "role grant-permission patroni readwrite /service/ --prefix", "auth enable"):
        cluster.etcdctl(*command.split())
    cluster.credentials = ["--user=root:secret"]
    primary.await_contact(time.time())
    # One of these is the node that the primary uses.
    for node in NODES:
        cluster.kill(node)
        primary.await_contact(time.time())
        cluster.start(node)
        cluster.etcdctl("put", "restarted", node)
    if baseline:
        run(beside_hearthd("hearth"), "--endpoints", cluster.http[0], "--user=root", "cluster",
            "upgrade", "--commit", "--yes", env=os.environ | {"HEARTH_PASSWORD": "secret"})
    cluster.kill(cluster.leader())
    # By then, a lease that is no longer renewed has expired.
    expiry = time.time() + TIMING_SECONDS["ttl"] + 2 * TIMING_SECONDS["loop_wait"]
    for member in primary, replica:
        member.await_contact(expiry)
    ensure_equal("the leader key", leader_key, cluster.get("/service/test/leader").get("kvs"))
    ensure("demot" not in sandbox.log(primary.name).lower(), "the primary was demoted")
    ensure_equal("the replica is in recovery", "t", replica.sql("SELECT pg_is_in_recovery()"))
    replicate(2)
    sandbox.passed("no failover after auth enable, a kill of each node, or the loss of the leader")

    primary.crash()
    wait_until("the promotion", lambda: replica.sql("SELECT pg_is_in_recovery()") == "f")
    replica.sql("INSERT INTO rows VALUES (3)")
    ensure_equal("rows", ["1", "2", "3"], replica.sql("SELECT n FROM rows ORDER BY n").split())
    leader = cluster.etcdctl("get", "/service/test/leader", "--print-value-only")
    ensure_equal("the leader", replica.name, leader.strip())
    sandbox.passed("the replica is promoted when the primary dies")
