"""kube-apiserver on a cluster whose nodes are killed and restarted."""

import concurrent.futures
import re
import secrets
import threading

from .api_server import ApiServer, Expired, version
from .cluster import NODES, Cluster
from .sandbox import Failure, ensure, ensure_equal, kill, wait_until

CONFIG_MAP_BYTES_MAX = 1 << 20


def cached(sandbox):
    cluster = Cluster(sandbox)
    server = ApiServer(sandbox, cluster, "--event-ttl=3s")
    repeat_under_faults(sandbox, cluster, server, "objects", OBJECT_CHECKS)
    # Without progress notifications, lists still succeed, but bypass the cache after 3 s.
    metrics = server.send("GET", "/metrics")[0].text
    served = r'apiserver_watch_cache_consistent_read_total\{fallback="false".*success="true"'
    ensure(re.search(served, metrics), "the watch cache served no consistent list")
    # Frequent compactions would expire the other checks' lists, so they get their own server.
    kill(server.process)
    server = ApiServer(sandbox, cluster, "--etcd-compaction-interval=1s")
    repeat_under_faults(sandbox, cluster, server, "compaction", [compacted_list])


def uncached(sandbox):
    cluster = Cluster(sandbox)
    server = ApiServer(sandbox, cluster, "--watch-cache=false", "--event-ttl=3s")
    repeat_under_faults(sandbox, cluster, server, "objects", OBJECT_CHECKS)
    kill(server.process)
    server = ApiServer(sandbox, cluster, "--watch-cache=false", "--etcd-compaction-interval=1s")
    repeat_under_faults(sandbox, cluster, server, "compaction", [compacted_watch])


def repeat_under_faults(sandbox, cluster, server, subject, checks):
    """Runs the checks once, and then continuously and concurrently during each fault."""

    def await_requests():
        target = server.requests + 5 * len(checks)
        wait_until(
            "the API server to serve requests",
            lambda: server.requests >= target or any(loop.done() for loop in loops),
        )

    def kill_leader():
        await_requests()
        leader = cluster.leader()
        cluster.kill(leader)
        cluster.leader()
        await_requests()
        cluster.start(leader)

    def restart_each_node():
        for node in NODES:
            await_requests()
            cluster.stop(node)
            cluster.start(node)

    def repeat(check):
        completed = expired = 0
        while not (completed and finished.is_set()):
            try:
                check(server)
                completed += 1
            except Expired:
                # After a long outage, the API server rebuilds its cache and expires its watches.
                expired += 1
                if expired > 1:
                    raise
        return completed

    for check in checks:
        check(server)
    sandbox.passed(", ".join(check.__name__.replace("_", " ") for check in checks))
    faults = {"the leader is killed": kill_leader, "each node restarts": restart_each_node}
    for description, fault in faults.items():
        finished, retries = threading.Event(), server.retries
        pool = concurrent.futures.ThreadPoolExecutor(len(checks))
        loops = [pool.submit(repeat, check) for check in checks]
        try:
            fault()
        finally:
            finished.set()
        rounds = sum(loop.result() for loop in loops)
        retries = server.retries - retries
        sandbox.passed(f"{subject} while {description}: {rounds} checks, {retries} retries")


def watched_lifecycle(server):
    namespace, start = server.namespace()
    maps = f"{namespace}/configmaps"
    live = server.watch(maps, start)
    created = server.create(maps, "a", data={"n": "1"})
    ensure_equal("second create", 409, server.status("POST", maps, {"metadata": {"name": "a"}}))
    updated = server.update(f"{maps}/a", created | {"data": {"n": "2"}})
    stale = created | {"data": {"n": "3"}}
    ensure_equal("stale update", 409, server.status("PUT", f"{maps}/a", stale))
    ensure_equal("read", updated, server.get(f"{maps}/a"))
    server.delete(f"{maps}/a")
    ensure_equal("read after delete", 404, server.status("GET", f"{maps}/a"))
    for events in live, server.watch(maps, start):
        ensure_equal("first event", ("ADDED", created), next(events))
        ensure_equal("second event", ("MODIFIED", updated), next(events))
        kind, last = next(events)
        ensure_equal("third event", ("DELETED", {"n": "2"}), (kind, last["data"]))
        ensure(version(last) > version(updated), "the deletion has no new resource version")


def conflicting_updates(server):
    """Three writers add keys to one object. A lost update would remove a key."""
    maps = f"{server.namespace()[0]}/configmaps"
    events = server.watch(maps, version(server.create(maps, "shared", data={"initial": ""})))

    def add(key):
        while key not in (current := server.get(f"{maps}/shared"))["data"]:
            current["data"][key] = ""
            status = server.status("PUT", f"{maps}/shared", current)
            ensure(status in (200, 409), f"an update returned {status}")
            if status == 200:
                return

    keys = [f"key{i}" for i in range(12)]
    with concurrent.futures.ThreadPoolExecutor(3) as pool:
        list(pool.map(add, keys))
    ensure_equal("keys", {"initial", *keys}, set(server.get(f"{maps}/shared")["data"]))
    sizes = [len(next(events)[1]["data"]) for _ in keys]
    ensure_equal("sizes in the watch", list(range(2, len(keys) + 2)), sizes)


def paged_list(server):
    """Later pages must show the revision of the first page."""
    maps = f"{server.namespace()[0]}/configmaps"
    names = [f"item{i:02}" for i in range(12)]
    for name in names:
        server.create(maps, name)
    pages = [server.get(maps, limit=5)]
    server.delete(f"{maps}/item07")
    server.create(maps, "item99")
    while token := pages[-1]["metadata"].get("continue"):
        pages.append(server.get(maps, limit=5, **{"continue": token}))
    ensure_equal("items", names, item_names(*pages))
    remaining = [page["metadata"].get("remainingItemCount") for page in pages]
    ensure_equal("remaining items", [7, 2, None], remaining)
    ensure_equal("a new list", [*names[:7], *names[8:], "item99"], item_names(server.get(maps)))


def item_names(*pages):
    return [item["metadata"]["name"] for page in pages for item in page["items"]]


def expiring_event(server):
    namespace, start = server.namespace()
    events = server.watch(f"{namespace}/events", start)
    create_event(server, namespace)
    ensure_equal("events", ["ADDED", "DELETED"], [next(events)[0], next(events)[0]])


def create_event(server, namespace):
    subject = {"kind": "Pod", "name": "pod", "namespace": namespace.split("/")[-1]}
    body = {"metadata": {"name": "event"}, "involvedObject": subject}
    response, retried = server.send("POST", f"{namespace}/events", body)
    ensure(response.ok or retried and response.status_code == 409, response.text)


def largest_config_map(server):
    namespace, start = server.namespace()
    maps = f"{namespace}/configmaps"
    events = server.watch(maps, start)
    first, second = largest_data(), largest_data()
    created = server.create(maps, "large", data=first)
    updated = server.update(f"{maps}/large", created | {"data": second})
    ensure_equal("read", second, server.get(f"{maps}/large")["data"])
    larger = updated | {"data": second | {"extra": "x"}}
    ensure_equal("one more byte", 422, server.status("PUT", f"{maps}/large", larger))
    server.delete(f"{maps}/large")
    ensure_equal("events", [first, second, second], [next(events)[1]["data"] for _ in range(3)])


def largest_data():
    return {"value": secrets.token_hex(CONFIG_MAP_BYTES_MAX // 2)}


OBJECT_CHECKS = [
    watched_lifecycle, conflicting_updates, paged_list, expiring_event, largest_config_map
]


def compacted_list(server):
    """Returns the path of a collection and a resource version of it that was compacted."""
    namespace, start = server.namespace()
    maps = f"{namespace}/configmaps"
    for name in "abc":
        server.create(maps, name)
    token = server.get(maps, limit=1)["metadata"]["continue"]
    server.create(maps, "d")
    for query in {"continue": token}, {"resourceVersion": start, "resourceVersionMatch": "Exact"}:
        wait_until("410 Gone", lambda: server.status("GET", maps, limit=1, **query) == 410)
    ensure_equal("items after compaction", list("abcd"), item_names(server.get(maps)))
    return maps, start


def compacted_watch(server):
    maps, start = compacted_list(server)
    try:
        event = next(server.watch(maps, start))
    except Expired:
        return
    raise Failure(f"a watch from a compacted revision returned {event}")


def populate(server):
    """Creates objects of several kinds, and returns the path of the ConfigMaps."""
    namespace, _ = server.namespace()
    maps = f"{namespace}/configmaps"
    definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    server.create(definitions, "widgets.example.com", spec={
        "group": "example.com", "scope": "Cluster",
        "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    })
    for i in range(200):
        created = server.create(maps, f"item{i}", data={"n": str(i)})
        if i % 10 == 1:
            server.update(f"{maps}/item{i}", created | {"data": {"n": "updated"}})
        elif i % 10 == 2:
            server.delete(f"{maps}/item{i}")
    for i in range(3):
        server.create(maps, f"large{i}", data=largest_data())
    server.create(f"{namespace}/secrets", "secret", data={"binary": "AP8A/w=="})
    server.create(f"{namespace}/services", "service", spec={"ports": [{"port": 80}]})
    create_event(server, namespace)
    wait_until("the custom resource", lambda: server.create(
        "/apis/example.com/v1/widgets", "widget", apiVersion="example.com/v1", kind="Widget", size=3
    ))
    return maps


def all_objects(server):
    """Returns every stored object, by its path."""
    wait_until("discovery", lambda: server.get("/apis/example.com/v1") and any(
        group["name"] == "example.com" for group in server.get("/apis")["groups"]
    ))
    groups = [group["preferredVersion"]["groupVersion"] for group in server.get("/apis")["groups"]]
    objects = {}
    for root in "/api/v1", *(f"/apis/{group}" for group in groups):
        for resource in server.get(root)["resources"]:
            # Computed resources, such as component statuses, cannot be watched.
            if "watch" in resource["verbs"]:
                for item in server.get(f"{root}/{resource['name']}")["items"]:
                    metadata = item["metadata"]
                    scope = f"/namespaces/{metadata['namespace']}" if resource["namespaced"] else ""
                    objects[f"{root}{scope}/{resource['name']}/{metadata['name']}"] = item
    return objects
