"""Checks that requests and responses pass through a proxy unchanged, and at most once."""

import json
import os
import re
from urllib.parse import quote

from etcd_scenarios.sandbox import beside_hearthd, ensure, ensure_equal, run, wait_until

from .proxy import CLIENT_IP, HOST_NAME, LossyRelay

KEYS = ["a//b", "a/./b", "a/../b", "a/..", "a/", "a%2Fb", "a;b", "a+b", "a b", "100%", "a?b#c",
        "a\\b", "a&b=c", "größe/鍵🔑"]
VALUE_BYTES_MAX = 1536 * 1024
BATCH_BYTES_MAX = 4 * 1024 * 1024


def keys(proxy, _):
    # Clients differ in the reserved characters that they encode.
    for style, unencoded in ("all", ""), ("few", "/;+&="):
        prefix = f"{proxy.name}-{style}/"
        for key in [prefix + key for key in KEYS] + [prefix + "%" * (1024 - len(prefix))]:
            target = f"/v1/kv/{quote(key, unencoded)}"
            ensure_equal("key", key, json.loads(proxy.expect(201, "PUT", target, "x").body)["key"])
        for key in "a;b", "a+b", "a//b", "100%":
            page = proxy.expect(200, "GET", f"/v1/kv?prefix={quote(prefix + key, '/;')}")
            listed = [item["key"] for item in json.loads(page.body)["items"]]
            ensure_equal("prefix in a query", [prefix + key], listed)
    # nginx rejects these keys in a path. The guide recommends a batch instead.
    for key in f"{proxy.name}/../../../..", f"{proxy.name}\0":
        batch = json.dumps({"operations": [{"op": "put", "key": key, "text": "x"}]})
        proxy.expect(200, "POST", "/v1/batch", batch)
        page = json.loads(proxy.expect(200, "GET", f"/v1/kv?prefix={quote(key)}").body)
        ensure_equal("key in a batch", [key], [item["key"] for item in page["items"]])


def largest_bodies(proxy, _):
    target, value = f"/v1/kv/{proxy.name}-large", os.urandom(VALUE_BYTES_MAX)
    proxy.expect(201, "PUT", target, value)
    ensure(proxy.expect(200, "GET", target).body == value, "the largest value changed")
    put = {"op": "put", "key": f"{proxy.name}-batch", "text": "x"}
    batch = json.dumps({"operations": [put]}).ljust(BATCH_BYTES_MAX)
    proxy.expect(200, "POST", "/v1/batch", batch)


def etags(proxy, _):
    # Proxies compress this type and size.
    target, value, html = f"/v1/kv/{proxy.name}-page", b"<p>" * 2000, {"Content-Type": "text/html"}
    revision = json.loads(proxy.expect(201, "PUT", target, value, html).body)["revision"]
    response = proxy.expect(200, "GET", target)
    etag = response.getheader("ETag")
    ensure_equal("ETag and value", (f'"{revision}"', value), (etag, response.body))
    proxy.expect(304, "GET", target, None, {"If-None-Match": etag})
    proxy.expect(200, "PUT", target, value, {"If-Match": etag})
    proxy.expect(412, "PUT", target, value, {"If-Match": etag})


def host_and_console(proxy, _):
    page = proxy.expect(200, "GET", "/")
    ensure(page.getheader("Content-Security-Policy"), "the console has no security policy")
    assets = re.findall(r'(?:src|href)="(/console/[^"]+)"', page.body.decode())
    ensure(assets, "the console links to no script or style sheet")
    for asset in assets:
        proxy.expect(200, "GET", asset)
    # Without TLS, browsers send no Sec-Fetch-Site, so the node compares Origin with Host.
    target = f"/v1/kv/{proxy.name}-console"
    proxy.expect(201, "PUT", target, "x", {"Origin": f"http://{proxy.host}"})
    proxy.expect(403, "PUT", target, "x", {"Origin": f"http://{HOST_NAME}:1"})
    proxy.expect(421, "GET", target, None, {"Host": "rebound.example"})


def client_address(proxy, sandbox):
    request_id = f"forwarded-by-{proxy.name}"
    headers = {"X-Request-Id": request_id, "X-Forwarded-For": "198.51.100.7"}
    node = proxy.expect(200, "GET", "/v1/backup", None, headers).getheader("Hearth-Node")
    line = wait_until("the audit log", lambda: re.search(
        f".*{request_id}.*", sandbox.log(f"hearth{node.removeprefix('n')}")))[0]
    ensure(CLIENT_IP in line, f"the node did not log the client's address: {line}")


def backup(proxy, sandbox):
    hearth, path = beside_hearthd("hearth"), sandbox.directory / f"{proxy.name}.backup"
    run(hearth, "--endpoints", proxy.address, "--no-discovery", "--timeout", "60s",
        "backup", "save", path)
    run(hearth, "backup", "inspect", path)
    ensure(path.stat().st_size > VALUE_BYTES_MAX, "the backup lacks the largest value")


def no_resend(proxy):
    """`proxy` must be in front of lossy relays."""
    age = json.dumps({"name": proxy.name, "age": 1})
    for number, request in enumerate([
        ("PUT", "/age", age),
        ("PUT", f"/v1/kv/{proxy.name}-lost", "x" * 100_000),
        ("DELETE", f"/v1/kv/{proxy.name}-lost", None),
        ("POST", "/v1/sessions?ttl=1s", None),
        ("PUT", "/v1/locks/lost?session=1", None),
        ("GET", "/local_program?lost", None),
    ]):
        # Proxies resend more readily on a reused connection, so open one to each relay.
        for _ in range(6):
            proxy.serving_node()
            proxy.send("GET", "/local_program?unused")
        request_id = f"lose-{proxy.name}-{number}"

        def attempt():
            status = proxy.send(*request, {"X-Request-Id": request_id}).status
            return LossyRelay.received[request_id] and status

        status = wait_until(f"{request_id} to reach a node", attempt)
        ensure_equal(f"{proxy.name}: status and deliveries of {request[0]} {request[1]}",
                     (502, 1), (status, LossyRelay.received[request_id]))


def failed_requests(proxy):
    """Failed requests do not take all nodes out of service. `proxy` is as for `no_resend`."""
    for number in range(6):
        proxy.send("GET", "/livez", None, {"X-Request-Id": f"lose-{proxy.name}-all-{number}"})
        proxy.expect(200, "GET", "/livez")


CHECKS = [keys, largest_bodies, etags, host_and_console, client_address, backup]
