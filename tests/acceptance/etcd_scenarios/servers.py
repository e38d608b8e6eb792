"""Servers that read their configuration from the store."""

import json

import dns.exception
import dns.message
import dns.query
import dns.rcode
import requests

from .cluster import Cluster
from .sandbox import Failure, ensure_equal, wait_until


def traefik(sandbox):
    cluster, address = Cluster(sandbox), sandbox.address()

    def add_route(name):
        router = f"traefik/http/routers/{name}"
        puts = f'put {router}/rule "Path(`/{name}`)"\nput {router}/service ping@internal\n'
        cluster.etcdctl("txn", stdin=f"\n{puts}\n\n")

    def await_status(name, status):
        url = f"http://{address}/{name}"
        wait_until(f"{status} at {url}", lambda: requests.get(url, timeout=5).status_code == status)

    add_route("first")
    sandbox.start(
        "traefik", "traefik", f"--entrypoints.web.address={address}", "--ping.manualrouting",
        f"--providers.etcd.endpoints={','.join(cluster.endpoints)}", "--log.level=INFO",
        "--providers.providersthrottleduration=100ms", "--global.checknewversion=false",
    )
    await_status("first", 200)
    await_status("second", 404)
    add_route("second")
    await_status("second", 200)
    sandbox.passed("routes are loaded at startup and when they are added")

    cluster.kill(cluster.leader())
    cluster.leader()
    wait_until("a delete", lambda: cluster.etcdctl("del", "--prefix", "traefik/http/routers/first"))
    await_status("first", 404)
    await_status("second", 200)
    sandbox.passed("a route is removed after the leader is killed")


def coredns(sandbox):
    cluster = Cluster(sandbox)
    host, port = sandbox.address().split(":")

    def resolve(name):
        query = dns.message.make_query(f"{name}.example.", "A")
        try:
            response = dns.query.tcp(query, host, port=int(port), timeout=10)
        except dns.exception.Timeout as error:
            raise Failure(f"resolve {name}: {error}") from error
        addresses = sorted(record.address for records in response.answer for record in records)
        return addresses or dns.rcode.to_text(response.rcode())

    def register(path, address, *flags):
        cluster.etcdctl("put", f"/skydns/example/{path}", json.dumps({"host": address}), *flags)

    lease = cluster.etcdctl("lease", "grant", "600").split()[1]
    register("web/a", "192.0.2.1")
    register("web/b", "192.0.2.2", "--lease", lease)
    corefile = f"""example:{port} {{
        bind {host}
        errors
        etcd {{
            endpoint {" ".join(cluster.urls)}
        }}
    }}"""
    sandbox.start("coredns", "coredns", "-conf", sandbox.write("Corefile", corefile))
    wait_until("an address", lambda: resolve("a.web") == ["192.0.2.1"])
    ensure_equal("a service", ["192.0.2.1", "192.0.2.2"], resolve("web"))
    ensure_equal("an unknown name", "NXDOMAIN", resolve("unknown"))
    cluster.etcdctl("lease", "revoke", lease)
    ensure_equal("after the lease is revoked", ["192.0.2.1"], resolve("web"))
    sandbox.passed("records are resolved, and removed with their lease")
