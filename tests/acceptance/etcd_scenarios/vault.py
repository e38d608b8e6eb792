"""Two Vault servers that keep their data and their high-availability lock in the store."""

import json

import requests

from .cluster import Cluster
from .sandbox import TIMEOUT_SECONDS, ensure, ensure_equal, wait_until

# The KV engine encrypts each segment, so the last two paths need keys of more than 1 KiB.
PATHS = ["short", "/".join(f"dir{i:02}" for i in range(16)), "x" * 2000]


class Vault:
    def __init__(self, sandbox, cluster, name):
        address, peer = sandbox.address(), sandbox.address()
        self.url, self.token = f"http://{address}", ""
        config = sandbox.write(f"{name}.json", json.dumps({
            # With these timeouts, a slow machine neither fails a request nor loses the lock.
            "storage": {"etcd": {"address": ",".join(cluster.urls), "ha_enabled": "true",
                                 "request_timeout": "60s", "lock_timeout": "600s"}},
            "listener": {"tcp": {"address": address, "cluster_address": peer, "tls_disable": True}},
            "api_addr": self.url, "cluster_addr": f"https://{peer}", "disable_mlock": True,
        }))
        self.process = sandbox.start(name, "vault", "server", f"-config={config}")
        wait_until(f"{name} to start", lambda: self.call("GET", "sys/seal-status"))

    def call(self, method, path, **body):
        response = requests.request(method, f"{self.url}/v1/{path}", json=body or None,
                                    headers={"X-Vault-Token": self.token}, timeout=TIMEOUT_SECONDS)
        ensure(response.ok, f"{method} {path:.100}: {response.status_code} {response.text:.500}")
        return response.json() if response.content else None

    def unseal(self, secrets):
        self.token = secrets["root_token"]
        self.call("PUT", "sys/unseal", key=secrets["keys"][0])


def failover(sandbox):
    cluster = Cluster(sandbox)
    first = Vault(sandbox, cluster, "vault0")
    secrets = first.call("PUT", "sys/init", secret_shares=1, secret_threshold=1)
    first.unseal(secrets)
    # Only the active server reports success here.
    wait_until("an active server", lambda: first.call("GET", "sys/health"))
    first.call("POST", "sys/mounts/kv", type="kv-v2")
    wait_until("the KV engine", lambda: first.call("GET", "kv/config"))
    for path in PATHS:
        for version in range(2):
            first.call("POST", f"kv/data/{path}", data={path: version}, options={"cas": version})
    longest = max(map(len, cluster.etcdctl("get", "--prefix", "--keys-only", "/vault/").split()))
    ensure(longest > 2048, f"the longest key has only {longest} bytes")
    sandbox.passed(f"secrets are stored under keys of up to {longest} bytes")

    second = Vault(sandbox, cluster, "vault1")
    second.unseal(secrets)
    wait_until("a lock waiter", lambda: cluster.get("--prefix", "/vault/core/lock/")["count"] == 2)
    ensure_equal("the active server", first.url, second.call("GET", "sys/leader")["leader_address"])
    first.process.terminate()
    wait_until("the standby to take over", lambda: second.call("GET", "sys/health"))
    wait_until("the KV engine", lambda: second.call("GET", "kv/config"))
    for path in PATHS:
        ensure_equal("a secret", {path: 1}, second.call("GET", f"kv/data/{path}")["data"]["data"])
    second.call("DELETE", f"kv/metadata/{PATHS[-1]}")
    ensure_equal("secrets", ["dir00/", "short"], second.call("LIST", "kv/metadata")["data"]["keys"])
    sandbox.passed("the standby waits for the lock, takes over and reads the secrets")
