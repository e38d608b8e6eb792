"""Screenshots of every screen of the console, on a three-node cluster with sample data."""

import base64

from etcd_scenarios.cluster import Cluster

from .node import Client
from .outcomes import ATTEMPTS, drop


def add_sample_data(node):
    sessions = {name: node.open_session(name) for name in ("report-1", "report-2", "web-1")}
    for value in "hello\n", "good morning\n", "good morning\nand good luck\n":
        node.put("config/motto", value, "text/plain")
    node.put("config/logo.png", b"\x89PNG\r\n\x1a\n" + bytes(range(256)) * 20, "image/png")
    node.put("config/maintenance", "on", "text/plain", ttl="45m")
    node.put("config/owner", "web-1", "text/plain", session=sessions["web-1"])
    node.put_many(["config/limits/uploads", "config/features/search", "greeting", "services/web/1"])
    node.call("PUT", f"/v1/elections/scheduler?session={sessions['web-1']}", "10.0.0.7:9000")
    for name in "report-1", "report-2":
        node.request("PUT", f"/v1/locks/nightly?session={sessions[name]}&wait=10ms&keep=true")
    for age in 36, 41, 29:
        node.call("PUT", "/age", {"name": "Ada", "age": age})


def save(sandbox, browser, directory):
    cluster = Cluster(sandbox, "hearth")
    node = Client(cluster.http[0])
    add_sample_data(node)
    page = browser.open(node.url)

    def capture(name, text, height=720):
        page.shows(text)
        for suffix, width, scheme in ("", 1180, "light"), ("-narrow-dark", 390, "dark"):
            page.resize(width, height if width > 390 else 1100)
            features = [{"name": "prefers-color-scheme", "value": scheme}]
            page.call("Emulation.setEmulatedMedia", features=features)
            image = base64.b64decode(page.call("Page.captureScreenshot")["data"])
            (directory / f"console-{name}{suffix}.png").write_bytes(image)

    capture("members", "requests/s on this node", 350)
    page.go("ages", name="Ada")
    capture("ages", "3 ages", 400)
    page.click("Locks")
    capture("locks", "report-2", 460)
    page.click("Keys")
    capture("folders", "greeting", 400)
    page.open_key("config/logo.png")
    capture("binary", "Binary value")
    page.open_key("config/motto")
    page.click("History")
    capture("history", "created at revision", 1100)
    page.type("textarea", "good morning\nand a good day\n", replace=True)
    page.click("Save…")
    capture("keys", "+ and a good day", 770)
    page.intercept("*/v1/kv/*", "Request")
    page.click("Write this")
    for _ in range(ATTEMPTS):
        drop(page)
    cluster.kill(0)
    page.shows("Stop retrying")
    capture("unknown-outcome", "may be stale", 780)
