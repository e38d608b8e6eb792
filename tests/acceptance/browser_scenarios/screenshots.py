"""Screenshots of every screen of the console, on a three-node cluster with sample data."""

import base64
import json
import math
import time

from etcd_scenarios.cluster import Cluster

from .client import Client
from .outcomes import ATTEMPTS, drop

CHART_SECONDS = 59
SETTINGS = {"currency": "EUR", "timeout_ms": 2500, "retries": 3, "providers": ["card", "sepa"]}


def add_sample_data(node):
    sessions = {name: node.open_session(name) for name in ("report-1", "report-2", "web-1")}
    for value in "hello\n", "good morning\n", "good morning\nand good luck\n":
        node.put("config/motto", value, "text/plain")
    node.put("config/checkout.json", json.dumps(SETTINGS, indent=2), "application/json")
    for name in "billing", "gateway", "mailer", "search":
        node.put(f"config/{name}.json", json.dumps({"host": f"{name}.internal"}))
        node.put_many([f"services/{name}/10.0.0.{host}" for host in range(11, 15)])
    node.put("services/web/10.0.0.7", "up", session=sessions["web-1"])
    node.put("config/logo.png", b"\x89PNG\r\n\x1a\n" + bytes(range(256)) * 20, "image/png")
    node.put("config/maintenance", "on", "text/plain", ttl="45m")
    node.put("config/owner", "web-1", "text/plain", session=sessions["web-1"])
    node.put_many(["config/limits/uploads", "config/features/search", "greeting", "services/web/1"])
    node.call("PUT", f"/v1/elections/scheduler?session={sessions['web-1']}", "10.0.0.7:9000")
    for name in "report-1", "report-2":
        node.request("PUT", f"/v1/locks/nightly?session={sessions[name]}&wait=10ms&keep=true")
    for age in 36, 41, 29:
        node.call("PUT", "/age", {"name": "Ada", "age": age})


def add_application_data(node):
    for number, name in enumerate(["Ada", "Grace", "Edsger", "Barbara", "Leslie", "Radia"]):
        email = f"{name.lower()}@example.com"
        user = {"name": name, "email": email, "plan": ["free", "team"][number % 2]}
        user |= {"credits": 250 * number, "roles": ["member", "billing"][: 1 + number % 2]}
        node.put(f"users/{1001 + number}", json.dumps(user), "application/json")
        job, now_ms = {"payload": {"to": email}}, int(time.time() * 1000)
        job_id = f"01a2d383-626c-7d41-9b2c-5d8e3f70a41{number}"
        node.put(f"hearth/queues/invoices/waiting/{now_ms:020}/{job_id}", json.dumps(job))
        job |= {"attempts": 5, "failed_at_ms": now_ms, "error": "smtp.internal: connection refused"}
        if number < 3:
            node.put(f"hearth/queues/welcome/failed/{job_id}", json.dumps(job))
    for index in "unique:email", "by:credits", "unique:plan":
        node.call("PUT", f"/v1/indexes/users/:{index}")


def add_tables(node):
    def put_rows(table, key_columns, types, rows):
        entry = {"key": ["integer"] * len(key_columns), "key_columns": key_columns, "columns": list(types)}
        entry["types"] = {name: {"type": kind} for name, kind in types.items()}
        node.put(f"hearth/tables/{table}/", json.dumps(entry))
        for name, row in rows:
            node.put(f"{table}/" + "#".join(f"{part:020}" for part in name), json.dumps(row))

    for index in "payments/:by:customer_id,paid_at::time", "payments/:by:amount::number":
        node.call("PUT", f"/v1/indexes/{index}")
    put_rows("film-actors", ["film_id", "actor_id"], {"lead": "boolean"}, [((n // 3, n), {"lead": n % 3 == 0}) for n in range(3, 40)])
    payments = [((n,), {
        "customer_id": 11 + n * 7 % 9, "amount": n * 37 % 120 + 0.99, "method": ["card", "sepa"][n % 3 // 2],
        "paid_at": f"2026-11-{1 + n // 8:02}T{n * 5 % 24:02}:{n * 13 % 60:02}:00Z", "refunded": n % 11 == 0,
        "coupon": "AUTUMN" if n % 4 == 0 else None, "items": [{"film": n % 13, "days": 3}],
    }) for n in range(1, 200)]
    name, row = payments[3]
    changes = [(name, row | {"amount": 12.5}), (name, row | {"amount": 0, "refunded": True})]
    types = {"customer_id": "unsigned", "amount": "decimal", "method": "text", "paid_at": "time",
             "refunded": "boolean", "coupon": "text", "items": "json"}
    put_rows("payments", ["id"], types, payments + changes)


def send_traffic(node, page):
    """Fills the charts with a varying load."""
    while (seconds := page.run("() => performance.now()") / 1000) < CHART_SECONDS:
        node.put(f"orders/{int(seconds * 1000)}", "paid")
        for _ in range(int(12 + 8 * math.sin(seconds / 5))):
            node.request("GET", "/v1/kv/config/motto")
        for path in "/cpu", "/age/Ada":
            node.request("GET", path)
        time.sleep(0.03)


def save(sandbox, browser, directory):
    cluster = Cluster(sandbox, "hearth")
    node = Client(cluster.http[0])
    add_sample_data(node)
    page = browser.open(node.url)

    def capture(name, text, height=720):
        page.shows(text)
        page.call("Emulation.setScrollbarsHidden", hidden=True)
        for suffix, width, scheme in ("", 1180, "light"), ("-narrow-dark", 390, "dark"):
            page.resize(width, height if width > 390 else 1100)
            features = [{"name": "prefers-color-scheme", "value": scheme}]
            page.call("Emulation.setEmulatedMedia", features=features)
            page.run("() => new Promise(requestAnimationFrame)")
            image = base64.b64decode(page.call("Page.captureScreenshot")["data"])
            (directory / f"console-{name}{suffix}.png").write_bytes(image)

    send_traffic(node, page)
    capture("no-backup", "no recent backup")
    node.request("GET", "/v1/backup")
    page.shows(" ago", ".stats")
    capture("members", "requests/s in the cluster", 660)
    page.click("Service")
    capture("service", "/local_program", 1100)
    add_application_data(node)
    add_tables(node)
    page.go("tables", table="payments/")
    capture("tables", "50 of 199 rows", 640)
    page.click("4")
    page.shows("Edit…", "dd")
    page.run("() => document.querySelectorAll('dd .edit')[1].click()")
    capture("table-edit", "Text needs no quotes", 640)
    page.click("Restore…")
    capture("table-row", "Restore this row", 900)
    page.go("tables", table="payments/", index="payments/:by:customer_id,paid_at::time", equal=15)
    capture("table-lookup", "The index omits", 560)
    page.go("tables", table="payments/", column="amount", operator="gt", value=110)
    capture("table-filter", "Found", 560)
    page.click("Runbook")
    capture("runbook", "quorum", 1100)
    page.go("keys", prefix="users/")
    page.click("1002")
    capture("row", "Download this version", 850)
    page.click("Changes")
    capture("latest-changes", "payments 4", 700)
    page.run("() => [...document.querySelectorAll('.bars button:enabled')].at(-1).click()")
    capture("changes", "To undo these", 700)
    page.click("Indexes")
    capture("indexes", "failed", 400)
    page.click("Queues")
    capture("queues", "connection refused", 520)
    node.put("hearth/queues/paused", "null")
    page.click("Members")
    capture("paused", "All queues are paused", 560)
    node.request("DELETE", "/v1/kv/hearth/queues/paused")
    page.load(f"{node.url}docs")
    page.shows("/v1/kv")
    page.run("() => { document.querySelector('details').open = true }")
    capture("api", "Responses")
    page.load(f"{node.url}#ages?name=Ada")
    page.click("Compute a sum")
    page.click("Run the program")
    capture("ages", "Exit status", 560)
    page.click("Logs")
    capture("logs", "recent lines")
    page.open_key("config/billing.json")
    capture("json", "Formatted for display", 560)
    page.click("Locks")
    page.click("web-1")
    capture("locks", "Expires in", 690)
    page.click("Keys")
    capture("folders", "greeting", 400)
    page.go("keys", contains="search")
    capture("search", "Found", 450)
    page.go("keys", prefix="services/")
    page.click("Delete folder…")
    capture("delete-folder", "subfolders")
    page.intercept("*/v1/history?prefix=*", "Request")
    page.click("Delete folder…")
    drop(page)
    page.stop_intercepting()
    capture("delete-permanently", "to confirm")
    key = base64.b64encode(b"index/\x01\xfe").decode()
    Client(cluster.endpoints[0]).call("POST", "/v3/kv/put", {"key": key, "value": key})
    page.go("keys", key_base64=key)
    capture("binary-key", "not UTF-8", 560)
    page.open_key("config/logo.png")
    capture("binary", "Binary value")
    page.open_key("config/motto")
    capture("history", "Download this version", 850)
    page.open_key("config/checkout.json")
    edited = json.dumps(SETTINGS | {"retries": 5}, indent=2)
    page.type("textarea", edited.replace("5,", "5"), replace=True)
    page.click("Save…")
    capture("invalid-json", "Invalid JSON", 900)
    page.type("textarea", edited, replace=True)
    page.click("Save…")
    capture("keys", "Review the changes", 790)
    page.intercept("*/v1/kv/*", "Request")
    page.click("Write this")
    for _ in range(ATTEMPTS):
        drop(page)
    cluster.kill(0)
    page.shows("Stop retrying")
    capture("unknown-outcome", "may be stale", 780)
    page = browser.open(Client(cluster.http[1]).url)
    capture("member-down", "latency exclude n0", 800)
    cluster.kill(2)
    capture("quorum-lost", "The quorum is lost", 800)
    Client(cluster.http[1]).request("GET", "/age/Ada")
    page.click("Service")
    capture("service-failing", "503 no_leader", 1100)
    page.go("tables", table="film-actors/")
    page.shows("37 rows")
    capture("local-data", "local data", 560)
    page.click("Members")
    cluster.kill(1)
    capture("cluster-down", "is unknown", 300)
