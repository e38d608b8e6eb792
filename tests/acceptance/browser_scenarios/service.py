"""The Service view shows the four endpoints on every node, and the requests that fail."""

import json
import pathlib

from etcd_scenarios.sandbox import Sandbox, ensure, ensure_equal
from hearth_node import Node

from .chromium import Browser, Page
from .client import Client, Console
from .monitoring import FAKES, fake, soon

ROWS = """selector => [...document.querySelectorAll(`${selector} tbody tr`)]
  .map(row => [...row.cells].map(cell => cell.textContent))"""


def start(sandbox: Sandbox) -> tuple[Console, Node, pathlib.Path]:
    """Returns a member, a compute-only node, and a file whose existence makes their program crash."""
    broken = sandbox.directory / "broken"
    flags = [
        "--compute-local-program-path=/bin/sh", "--compute-local-program-args=-c",
        f"--compute-local-program-args=[ ! -e '{broken}' ] || kill -SEGV $$",
    ]
    member = Console(sandbox, "service", *flags)
    compute = Node(
        sandbox, "c1", "--compute-only", "--no-auth", f"--join={member.server.peer}", *flags
    )
    compute.etcd = None
    compute.start()
    compute.await_ready()
    return member, compute, broken


def await_traffic(page: Page, client: Client, node: str, column: int) -> None:
    """Calls the program until `column` of its row for `node` is positive."""

    def is_shown() -> bool:
        client.request("GET", "/local_program", None, {"x-request-id": "<b>mine</b>"})
        page.run("refresh")
        rows = page.run(ROWS, ".traffic")[2:4]
        return any(row[1] == node and row[column] not in ("0", "\N{EN DASH}") for row in rows)

    page.until(f"column {column} of {node}", is_shown)


def check(sandbox: Sandbox, browser: Browser) -> None:
    member, compute, broken = start(sandbox)
    page = browser.open(f"{member.url}livez")
    page.call("Page.addScriptToEvaluateOnNewDocument", source=FAKES)
    page.load(f"{member.url}#service")
    soon(page, "No request failed in the last minute.", ".verdict.good")
    soon(page, "compute-only", "table.nodes")
    await_traffic(page, Client(compute.http), "c1", 2)
    expected = ["c1", "compute-only", compute.http, "/bin/sh"]
    ensure_equal("the compute-only node", expected, page.run(ROWS, ".nodes")[1][:4])
    endpoints = [row[0] for row in page.run(ROWS, ".traffic") if row[0]]
    ensure_equal("the endpoints", ["/cpu", "/local_program", "PUT /age", "GET /age/NAME"], endpoints)
    sandbox.passed("the Service view has the traffic of members and compute-only nodes")

    broken.touch()
    await_traffic(page, Client(compute.http), "c1", 3)
    soon(page, "failed in the last minute.", ".verdict.bad")
    soon(page, "502 program_failed", "table.failures")
    page.click("<b>mine</b>")
    soon(page, "request failed GET /local_program: 502", ".logs")
    page.click("Members")
    soon(page, "failed in the last minute.", ".verdict.warn")
    page.click("Show the service")
    sandbox.passed("failing requests change both verdicts, and lead to the log of their node")

    status = member.call("GET", "/v1/cluster")
    del status["compute_nodes"], status["members"][0]["service"]
    fake(page, "/v1/cluster", json.dumps(status))
    soon(page, "No report from n1", ".verdict.warn")
    soon(page, "unknown", "table.nodes")
    status["members"][0]["service"] = {}
    fake(page, "/v1/cluster", json.dumps(status))
    fake(page, "/metrics", "hearth_http_waiting 0\n")
    soon(page, "All requests", "table.traffic")
    ensure("/cpu" not in page.text("main"), "an application has the four endpoints")
    ensure(not page.errors, f"service: {page.errors}")
    sandbox.passed("the view also suits a member of the previous release, and an application")
    compute.kill()
    member.server.kill()
