"""etcd's command-line client."""

import json

from .cluster import Cluster
from .sandbox import TIMEOUT_SECONDS, ensure, ensure_equal, kill, wait_until


def commands(sandbox):
    cluster = Cluster(sandbox)
    for check in keys, transactions, watches, leases, locks, elections, status, compaction:
        check(sandbox, cluster)
        sandbox.passed(check.__name__)


def expect(cluster, command, output, stdin=""):
    """Compares the words that an etcdctl command prints."""
    actual = cluster.etcdctl(*command.split(), stdin=stdin)
    ensure_equal(command, output, " ".join(actual.split()))


def expect_error(cluster, command, text, status=1):
    error = cluster.etcdctl(*command.split(), status=status)
    ensure(f"etcdserver: {text}" in error, f"{command}: expected '{text}', got {error}")


def revision(cluster):
    return cluster.get("absent")["header"]["revision"]


def keys(_, cluster):
    for key, value in ("b", 1), ("a", 2), ("c", 3):
        expect(cluster, f"put kv/{key} {value}", "OK")
    past = revision(cluster)
    for command, output in [
        ("put kv/a 4 --prev-kv", "OK kv/a 2"),
        ("get kv/a", "kv/a 4"),
        (f"get kv/a --rev {past}", "kv/a 2"),
        ("get absent", ""),
        ("get kv/a kv/c", "kv/a 4 kv/b 1"),
        ("get kv/ --prefix --keys-only --order DESCEND --limit 2", "kv/c kv/b"),
        ("get kv/ --prefix --keys-only --sort-by CREATE", "kv/b kv/a kv/c"),
        ("get kv/ --prefix --print-value-only --sort-by VALUE", "1 3 4"),
        ("del kv/a --prev-kv", "1 kv/a 4"),
        ("del kv/ --prefix", "2"),
        ("del kv/a", "0"),
    ]:
        expect(cluster, command, output)
    expect_error(cluster, "get kv/a --rev 999999999", "mvcc: required revision is a future")


def transactions(_, cluster):
    script = 'create("txn") = "0"\n\nput txn first\nget txn\n\nget txn\ndel txn\n\n'
    expect(cluster, "txn", "SUCCESS OK txn first", script)
    expect(cluster, "txn", "FAILURE txn first 1", script)


def watches(sandbox, cluster):
    def await_events(text):
        wait_until(f"the events {text}", lambda: sandbox.log("watch").split() == text.split())

    start = revision(cluster) + 1
    cluster.etcdctl("put", "watch/a", "1")
    command = cluster.etcdctl_command("watch", "watch/", "--prefix", "--prev-kv", f"--rev={start}")
    sandbox.start("watch", *command)
    await_events("PUT watch/a 1")
    for change in "put watch/a 2", "put unwatched 3", "del watch/a":
        cluster.etcdctl(*change.split())
    await_events("PUT watch/a 1  PUT watch/a 1 watch/a 2  DELETE watch/a 2 watch/a")


def leases(_, cluster):
    lease = cluster.etcdctl("lease", "grant", "600").split()[1]
    expect(cluster, f"put leased 1 --lease {lease}", "OK")
    expect(cluster, "lease list", f"found 1 leases {lease}")
    expect(cluster, f"lease keep-alive --once {lease}", f"lease {lease} keepalived with TTL(600)")
    details = cluster.etcdctl("lease", "timetolive", "--keys", lease)
    ensure("TTL(600s)" in details and "keys([leased])" in details, details)
    expect(cluster, f"lease revoke {lease}", f"lease {lease} revoked")
    expect(cluster, "get leased", "")
    expect(cluster, f"lease timetolive {lease}", f"lease {lease} already expired")
    expect_error(cluster, f"put leased 1 --lease {lease}", "requested lease not found")


def contend(sandbox, cluster, name, first, second):
    """Starts two commands that compete for `name`, and returns the process of the winner."""
    winner = sandbox.start(f"{name}1", *cluster.etcdctl_command(*first))
    wait_until(f"the first {name}", lambda: f"{name}/" in sandbox.log(f"{name}1"))
    sandbox.start(f"{name}2", *cluster.etcdctl_command(*second))
    wait_until("a waiter", lambda: cluster.get(f"{name}/", "--prefix")["count"] == 2)
    ensure(f"{name}/" not in sandbox.log(f"{name}2"), f"both commands hold the {name}")
    return winner


def locks(sandbox, cluster):
    command = "lock", "lock", "--ttl=10"
    kill(contend(sandbox, cluster, "lock", command, command))
    wait_until("the holder's lease to expire", lambda: "lock/" in sandbox.log("lock2"))
    ensure_equal("contenders", 1, cluster.get("lock/", "--prefix")["count"])


def elections(sandbox, cluster):
    campaign = "elect", "election"
    leader = contend(sandbox, cluster, "election", [*campaign, "first"], [*campaign, "second"])
    sandbox.start("observer", *cluster.etcdctl_command(*campaign, "--listen"))
    wait_until("the observer", lambda: "first" in sandbox.log("observer"))
    leader.terminate()
    ensure_equal("the status after resigning", 0, leader.wait(TIMEOUT_SECONDS))
    for log in "election2", "observer":
        wait_until("the second leader", lambda: "second" in sandbox.log(log))


def status(_, cluster):
    members = json.loads(cluster.etcdctl("member", "list", "-w", "json"))["members"]
    urls = {member["ID"]: member["clientURLs"] for member in members}
    statuses = json.loads(cluster.etcdctl("endpoint", "status", "--cluster", "-w", "json"))
    ensure_equal("endpoints", cluster.urls, sorted(entry["Endpoint"] for entry in statuses))
    for entry in statuses:
        ensure_equal("URLs", [entry["Endpoint"]], urls[entry["Status"]["header"]["member_id"]])
    cluster.etcdctl("endpoint", "health")
    expect(cluster, "alarm list", "")
    successor = (cluster.leader() + 1) % len(members)
    member = next(member for member in urls if urls[member] == [cluster.urls[successor]])
    cluster.etcdctl("move-leader", f"{member:x}")
    wait_until("the new leader", lambda: cluster.leader() == successor)


def compaction(_, cluster):
    cluster.etcdctl("put", "compacted", "old")
    old = revision(cluster)
    cluster.etcdctl("put", "compacted", "new")
    new = revision(cluster)
    expect(cluster, f"compaction {new}", f"compacted revision {new}")
    expect(cluster, f"get compacted --rev {new}", "compacted new")
    text = "mvcc: required revision has been compacted"
    expect_error(cluster, f"get compacted --rev {old}", text)
    expect_error(cluster, f"watch compacted --rev {old}", text, status=5)


def check_perf(sandbox):
    """Writes for 60 s. etcdctl fails if throughput or latency is outside its own limits."""
    output = Cluster(sandbox).etcdctl("check", "perf")
    sandbox.passed("; ".join(line for line in output.splitlines() if line.startswith("PASS: ")))
