"""The services beside KV, Watch and Lease, compared with etcd, and client certificate renewal."""

import base64
import concurrent.futures
import json
import socket
import time

import requests

from .cluster import NODES, Cluster
from .sandbox import (TIMEOUT_SECONDS, beside_hearthd, ensure, ensure_equal, ensure_like_etcd, run,
                      wait_until)

# Only the presence of these fields is compared, because their values differ by design.
OPAQUE = {"header", "rev", "create_revision", "mod_revision", "hash"}
FIRST, SECOND, NEGATIVE, UNKNOWN = 0xA0000, 0xB0000, -5, 0xC0000


def encode(request):
    return json.dumps(request, default=lambda data: base64.b64encode(data).decode())


def comparable(value):
    if isinstance(value, list):
        return [comparable(item) for item in value]
    if isinstance(value, dict):
        # Only some versions of etcd repeat `message` in `error`.
        return {key: key in OPAQUE or comparable(item) for key, item in value.items()
                if key != "error" or "message" not in value}
    return value


class Gateway:
    """Calls the JSON gateway, and records in `seen` what both stores must agree on."""

    def __init__(self, cluster):
        self.cluster, self.seen = cluster, {}

    def post(self, path, node=0, **request):
        return requests.post(f"{self.cluster.urls[node]}/v3/{path}", encode(request), stream=True,
                             timeout=TIMEOUT_SECONDS)

    def call(self, path, **request):
        response = self.post(path, **request)
        ensure(response.ok, f"{self.cluster.store}: {path} {request}: {response.text}")
        return response.json()

    def record(self, label, path, **request):
        response = self.post(path, **request)
        self.seen[f"{path}: {label}"] = response.status_code, comparable(response.json())
        return response.json()

    def await_keys(self, name, count):
        wait_until(f"{count} keys below {name}", lambda: count == len(
            self.call("kv/range", key=name + b"/", range_end=name + b"0").get("kvs", [])))

    def enqueue(self, path, name, **request):
        """Starts a call on another member that must wait for the current holder of `name`."""
        waiter = concurrent.futures.ThreadPoolExecutor().submit(
            self.record, f"waiter for {name}", path, node=1, name=name, **request)
        self.await_keys(name, 2)
        ensure(concurrent.futures.wait([waiter], 0.2).not_done, f"{path} did not wait")
        return waiter


def locks(api):
    key = api.call("lock/lock", name=b"a", lease=FIRST)["key"]
    api.record("the same lease", "lock/lock", name=b"a", lease=FIRST)
    api.record("a lock", "kv/range", key=key)
    api.record("no name and a negative lease", "lock/lock", lease=NEGATIVE)
    api.record("unknown lease", "lock/lock", name=b"b", lease=UNKNOWN)
    api.record("unknown key", "lock/unlock", key=b"unknown")
    api.record("no key", "lock/unlock")
    waiter = api.enqueue("lock/lock", b"a", lease=SECOND)
    api.record("the holder", "lock/unlock", key=key)
    waiter.result()

    body = encode({"name": b"a", "lease": FIRST})
    with socket.create_connection(tuple(api.cluster.endpoints[0].split(":"))) as connection:
        connection.sendall(f"POST /v3/lock/lock HTTP/1.1\r\nHost: {api.cluster.endpoints[0]}\r\n"
                           f"Content-Length: {len(body)}\r\n\r\n{body}".encode())
        api.await_keys(b"a", 2)
    # A cancelled wait must leave the queue.
    api.await_keys(b"a", 1)

    key = api.call("lock/lock", name=b"c")["key"]
    lease = api.call("kv/range", key=key)["kvs"][0]["lease"]
    api.seen["implicit lease"] = api.call("lease/timetolive", ID=lease)["grantedTTL"]
    waiter = api.enqueue("lock/lock", b"c", lease=NEGATIVE)
    api.call("lease/revoke", ID=NEGATIVE)
    api.call("lease/revoke", ID=lease)
    waiter.result()

    sandbox, log = api.cluster.sandbox, f"{api.cluster.store}-lock"
    holder = sandbox.start(log, *api.cluster.etcdctl_command("lock", "--ttl=600", "shared"))
    wait_until("etcdctl to hold the lock", lambda: "shared/" in sandbox.log(log))
    waiter = api.enqueue("lock/lock", b"shared", lease=FIRST)
    holder.terminate()
    waiter.result()


def elections(api):
    api.record("vacant", "election/leader", name=b"e")
    api.record("unknown lease", "election/campaign", name=b"e", lease=UNKNOWN)
    leader = api.call("election/campaign", name=b"e", lease=FIRST, value=b"1")["leader"]
    lines = filter(None, api.post("election/observe", node=2, name=b"e").iter_lines())

    def observe(label):
        api.seen[f"election/observe: {label}"] = comparable(json.loads(next(lines)))
        api.record(label, "election/leader", name=b"e")

    observe("the first leader")
    api.record("the same value", "election/campaign", name=b"e", lease=FIRST, value=b"1")
    api.record("another value", "election/campaign", name=b"e", lease=FIRST, value=b"2")
    observe("after another campaign")
    api.record("the leader", "election/proclaim", leader=leader, value=b"3")
    observe("after a proclamation")
    waiter = api.enqueue("election/campaign", b"e", lease=SECOND, value=b"4")
    api.record("the leader", "election/resign", leader=leader)
    successor = waiter.result()["leader"]
    observe("the successor")
    for path in "election/proclaim", "election/resign":
        api.record("a former leader", path, leader=leader)
        api.record("a wrong revision", path, leader=successor | {"rev": 1})
        api.record("no leader key", path)
    api.record("after invalid calls", "election/leader", name=b"e")

    # etcd reports success to a candidate whose lease ended while it waited, which is a bug.
    if api.cluster.store == "hearth":
        waiter = Gateway(api.cluster).enqueue("election/campaign", b"e", lease=FIRST)
        api.call("lease/revoke", ID=FIRST)
        api.call("election/resign", leader=successor)
        ensure_equal("the status of a candidate without a lease", 2, waiter.result().get("code"))


def maintenance(api):
    def put(value):
        return int(api.call("kv/put", key=b"hashed", value=value)["header"]["revision"])

    def hash_at(revision):
        hashes = set()
        for node in NODES:
            # A linearizable read makes the member catch up.
            api.call("kv/range", node=node, key=b"hashed")
            hashes.add(api.call("maintenance/hashkv", node=node, revision=revision)["hash"])
        ensure_equal(f"distinct hashes at revision {revision}", 1, len(hashes))
        return hashes

    old = put(b"1")
    before, compacted, newest = hash_at(old), put(b"2"), put(b"3")
    ensure_equal("the hash of a past revision", before, hash_at(old))
    ensure(hash_at(newest) != before, "a write did not change the hash")
    api.record("current", "maintenance/hash")
    api.record("current", "maintenance/hashkv")
    api.record("future", "maintenance/hashkv", revision=newest + 1000)
    api.call("kv/compaction", revision=compacted, physical=True)
    api.record("compacted", "maintenance/hashkv", revision=old)
    ensure_equal("compaction", str(compacted), api.call("maintenance/hashkv")["compact_revision"])
    before = hash_at(newest)
    api.record("one member", "maintenance/defragment")
    ensure_equal("the hash after Defragment", before, hash_at(newest))


def members(api):
    listed = api.call("cluster/member/list")["members"]
    for index, member in enumerate([0, *(member["ID"] for member in listed)]):
        api.record(f"absent {index}", "maintenance/alarm", action="DEACTIVATE", alarm="NOSPACE",
                   memberID=member)

    def change(label, method, **request):
        # etcd silently drops a membership change until its leader has applied the previous one.
        for node in NODES:
            api.call("kv/put", node=node, key=b"barrier")
        return api.record(label, f"cluster/member/{method}", **request)

    first, taken = listed[0]["ID"], listed[1]["peerURLs"]
    for urls in [], ["not a URL"]:
        error = change(urls, "add", peerURLs=urls)
        # This update crashes etcd 3.5.16.
        if api.cluster.store == "hearth":
            response = api.post("cluster/member/update", ID=first, peerURLs=urls)
            ensure_equal(f"an update to {urls}", error, response.json())
    change("existing URL", "add", peerURLs=taken, isLearner=True)
    change("existing URL", "update", ID=first, peerURLs=taken)
    change("unknown", "update", ID=UNKNOWN, peerURLs=["http://127.0.0.1:1"])
    change("unknown", "remove", ID=UNKNOWN)
    change("unknown", "promote", ID=UNKNOWN)
    change("a voter", "promote", ID=first)
    ensure_equal("members after invalid changes", *(
        [(member["ID"], member["peerURLs"]) for member in version]
        for version in (listed, api.call("cluster/member/list")["members"])
    ))


def compression(api):
    # gRPC does not support a fork after it has started, so only the scenario imports it.
    import aetcd.rpc
    import grpc

    with grpc.insecure_channel(api.cluster.endpoints[0], None, grpc.Compression.Gzip) as channel:
        request = aetcd.rpc.PutRequest(key=b"gzip", value=b"compressible" * 100)
        aetcd.rpc.KVStub(channel).Put(request, timeout=TIMEOUT_SECONDS)
    api.record("sent with gzip", "kv/range", key=b"gzip")


def probes(api):
    for path in ("livez", "livez/serializable_read", "readyz", "readyz?verbose", "readyz/unknown",
                 "readyz?exclude=data_corruption", "readyz/linearizable_read"):
        url = f"{api.cluster.urls[0]}/{path}"
        api.seen[path] = requests.get(url, timeout=TIMEOUT_SECONDS).status_code


def responses(cluster):
    api = Gateway(cluster)
    for lease in FIRST, SECOND, NEGATIVE:
        api.call("lease/grant", ID=lease, TTL=600)
    for check in locks, elections, maintenance, members, compression, probes:
        check(api)
    cluster.destroy()
    return api.seen


def compare(sandbox):
    # With the strict check, etcd refuses all membership changes during its first five seconds.
    expected = responses(Cluster(sandbox, "etcd", flags=["--strict-reconfig-check=false"]))
    ensure_like_etcd(expected, responses(Cluster(sandbox)))
    sandbox.passed(f"{len(expected)} responses are the same as from etcd")


def certificate_renewal(sandbox):
    """The Go client reads its certificate at each handshake, so Hearth must make it reconnect."""
    files, endpoint = sandbox.directory / "security", sandbox.address()

    def security(*arguments):
        run(beside_hearthd("hearth"), "security", *arguments, "--dir", files)

    def issue(name, seconds):
        security("client", name, "--role", "write", "--valid-for", f"{seconds}s")

    def etcdctl(name, *arguments):
        return ["etcdctl", f"--endpoints=https://{endpoint}", f"--cacert={files}/ca.crt",
                f"--cert={files}/{name}.crt", f"--key={files}/{name}.key", "--dial-timeout=30s",
                "--command-timeout=30s", *arguments]

    security("init", f"n0={sandbox.host}")
    issue("writer", 3600)
    # Binds the role before the node starts.
    issue("app", 3600)
    sandbox.start(
        "hearth", beside_hearthd("hearthd"), "--data-dir=data", f"--etcd-listen={endpoint}",
        f"--http-listen={sandbox.address()}", f"--peer-listen={sandbox.address()}",
        f"--security-tls-cert={files}/n0/server.crt", f"--security-tls-key={files}/n0/server.key",
        f"--security-client-ca={files}/ca.crt", f"--security-tokens={files}/tokens.toml",
    )
    wait_until("a write", lambda: run(*etcdctl("writer", "put", "config", "before-expiry")))

    # A slow machine may need a longer lifetime to connect and renew before the expiry.
    for lifetime in 5, 20, 80:
        watch, keepalive = f"watch{lifetime}", f"keepalive{lifetime}"
        lease = run(*etcdctl("app", "lease", "grant", 4 * lifetime)).split()[1]
        # Certificates count whole seconds.
        deadline = time.monotonic() + lifetime - 1
        issue("app", lifetime)
        expired = time.monotonic() + lifetime + 1
        sandbox.start(watch, *etcdctl("app", "watch", "--rev=1", "config"))
        sandbox.start(keepalive, *etcdctl("app", "lease", "keep-alive", lease))
        wait_until("both streams", lambda: time.monotonic() > deadline or (
            "before-expiry" in sandbox.log(watch) and "keepalived" in sandbox.log(keepalive)))
        issue("app", 3600)
        if in_time := time.monotonic() < deadline:
            break
    ensure(in_time, "the streams did not start")
    time.sleep(max(0, expired - time.monotonic()))
    renewals = sandbox.log(keepalive).count("keepalived")
    wait_until("a keepalive", lambda: sandbox.log(keepalive).count("keepalived") > renewals)
    run(*etcdctl("writer", "put", "config", "after-expiry"))
    wait_until("an event", lambda: "after-expiry" in sandbox.log(watch))
    sandbox.passed("a watch and a lease outlive the client's first certificate")
