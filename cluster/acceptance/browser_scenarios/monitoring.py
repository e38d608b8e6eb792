"""The Members and Logs views describe the cluster, whichever node responds."""

import json
import shutil

from etcd_scenarios.cluster import Cluster
from etcd_scenarios.sandbox import ensure, ensure_equal

from .client import CONSOLE_HOST, Client

# Replaces the responses for the paths in `window.fakes`. `refresh` ends the wait of every poll, so
# that the scenarios need not wait for the interval.
FAKES = """
  window.fakes = {};
  const realFetch = fetch;
  window.fetch = async (path, options) => {
    const { pathname, searchParams } = new URL(path, location);
    return fakes[pathname]?.(searchParams) ?? realFetch(path, options);
  };
  window.refresh = () => void document.dispatchEvent(new Event('visibilitychange'));"""
MESSAGES = """() => [...document.querySelectorAll('.logs td:nth-child(4)')]
  .map(cell => cell.textContent.trim())"""


def check(sandbox, browser):
    cluster = Cluster(sandbox, "hearth", flags=["--http-hosts", CONSOLE_HOST])
    node = Client(cluster.http[0])
    page = browser.open(f"{node.url}livez")
    page.call("Page.addScriptToEvaluateOnNewDocument", source=FAKES)
    page.load(node.url)
    for step in verdicts, logs, follow, log_errors, failures:
        step(cluster, node, page)
        ensure(not page.errors, f"{step.__name__}: {page.errors}")
        page.run("() => { fakes = {} }")
        sandbox.passed(step.__doc__)
    cluster.kill(0)
    # Another scenario's cluster would reuse the data directories.
    for index in cluster.nodes:
        shutil.rmtree(sandbox.directory / f"hearth{index}")


def soon(page, text, selector="body"):
    page.until(
        f"{text!r} in {selector}", lambda: text in page.text(selector) or page.run("refresh")
    )


def fake(page, path, body, status=200):
    page.run(
        "(path, body, status) => { fakes[path] = () => new Response(body, { status }) }",
        path, body, status,
    )


def verdicts(cluster, node, page):
    """the verdict names each fault, and an unknown state leaves no stale metrics"""
    soon(page, "The cluster is healthy.", ".verdict.good")
    status = node.call("GET", "/v1/cluster")
    member = status["members"][0] | {"state": "follower", "role": "voter", "term": 5, "lag": 0}
    low, down = {"disk_low": True}, {"state": "unreachable", "term": None, "http": None}
    but = "The cluster is available, but"
    for changes, colour, text in [
        ([{}, down, low], "warn", f"{but} n1 is unreachable and n2 is low on disk space. Writes"),
        ([{}, {}, {}, down | {"awaited": True, "role": "learner"}], "good", "is healthy."),
        ([{}, low, low], "warn", "Writes are rejected"),
        ([{}, {"state": "quarantined"}, {}], "warn", f"{but} n1 is quarantined."),
        ([{"lost_values": 2}, {}, {}], "warn", f"{but} n0 has 2 lost values."),
        ([down, {}, {}], "bad", "The cluster has no leader."),
        ([{}, down, down], "bad", "The quorum is lost: 1 of 3 voters is reachable, and 2 are"),
        ([{}, {"term": 6}, {"term": 6}], "bad", "The cluster has no leader."),
    ]:
        changes[0] = {"state": "leader"} | changes[0]
        members = [member | {"name": f"n{i}"} | change for i, change in enumerate(changes)]
        fake(page, "/v1/cluster", json.dumps(status | {"leader": "n0", "members": members}))
        soon(page, text, f".verdict.{colour}")
        leader = ("No leader", "") if colour == "bad" else ("Leader: n0", "leader")
        ensure_equal("the leader", leader, (page.text("#leader"), page.text(".members .good")))
    for body, code, text in [
        (json.dumps(status | {"removed": "by an operator"}), 200, "its information is stale"),
        ("no backend is up", 503, "no backend is up"),
    ]:
        fake(page, "/v1/cluster", body, code)
        soon(page, text, ".verdict")
        page.shows("The state of the cluster is unknown.", ".verdict")
        ensure_equal("the page", page.text(".verdict"), page.text("main").strip())
        ensure_equal("the leader", "", page.text("#leader"))
    ensure(page.offers("n1"), "the banner offers no other node on a member's own address")
    # The members do not know this name, as they do not know a load balancer's.
    page.load(node.url.replace(cluster.sandbox.host, CONSOLE_HOST))
    soon(page, "The cluster is healthy.")
    fake(page, "/v1/cluster", "", 503)
    soon(page, "may be stale", "#banner")
    ensure(not page.offers("n1"), "the banner offers a member's address behind a load balancer")


def logs(cluster, node, page):
    """the logs of all members are merged, and their filters are part of the link"""
    # Reading the logs is audited, so this makes each node log a line.
    for index, address in enumerate(cluster.http):
        Client(address).request("GET", "/v1/logs?limit=1", None, {"x-request-id": f"mark-{index}"})
    page.go("logs", text="MARK-", follow="on")
    soon(page, "Found 3 among")
    page.wait("() => refresh() ?? !!document.querySelector('option[value=n1]')")
    page.choose("[name=node]", "n1")
    soon(page, "Found 1 among")
    ensure_equal("the link", "#logs?node=n1&text=MARK-&follow=on", page.run("() => location.hash"))
    page.click("mark-1")
    page.wait("() => document.querySelector('[name=request_id]').value === 'mark-1'")
    soon(page, "1 recent line.")
    Client(cluster.http[2]).request("GET", "/v1/logs?limit=1", None, {"x-request-id": "mark-1"})
    soon(page, "2 recent lines.")
    page.choose("[name=level]", "error")
    soon(page, "No matching lines.")
    page.go("logs", follow="on")
    soon(page, "mark-2", ".logs")
    ensure("console-logs-" not in page.text(), "the view shows its own reads")


def follow(cluster, node, page):
    """following repeats and skips no line if clocks differ, reports a gap and bounds its memory"""
    page.run(
        """() => {
          window.lines = [];
          window.log = (node, time, message) =>
            lines.push({ timestamp: `2030-01-01T${time}000Z`, level: 'INFO', node, message });
          fakes['/v1/logs'] = query => new Response(lines
            .filter(line => line.node === (query.get('node') ?? line.node))
            .filter(line => new Date(line.timestamp) >= new Date(query.get('since')))
            .slice(-query.get('limit')).map(line => JSON.stringify(line)).join('\\n'));
          log('n0', '12:00:00.000', 'a');
          log('n1', '11:00:00.000', '<b>b</b>');
        }"""
    )
    page.go("logs", level="info", follow="on")
    soon(page, "2 recent lines.")
    page.run("() => { log('n1', '11:00:05.000', 'c'); log('n0', '12:00:00.000', 'd') }")
    soon(page, "4 recent lines.")
    page.run("() => log('n1', '11:00:04.900', 'late')")
    soon(page, "late", ".logs")
    ensure_equal("the lines", ["d", "a", "c", "late", "<b>b</b>"], page.run(MESSAGES))
    page.run("() => { lines = []; log('n0', '12:01:00.000', 'restarted') }")
    soon(page, "lines may be missing", ".logs")
    page.run("() => { for (let i = 0; i < 2500; i++) log('n0', '12:02:00.000', `flood ${i}`) }")
    soon(page, "2,003 recent lines. Showing the newest 300.")


def log_errors(cluster, node, page):
    """the Logs view explains why it cannot read the logs"""
    for status, text in [
        (401, "Log in with the admin role"), (403, "requires the admin role"),
        (404, "http.admin_listen"), (429, "Too many requests"),
    ]:
        fake(page, "/v1/logs", "", status)
        page.click("Refresh")
        page.shows(text, "main")


def failures(cluster, node, page):
    """a stopped member and a lost quorum are reported"""
    cluster.kill(2)
    page.go("logs", follow="on")
    soon(page, "n2: logs are unavailable")
    page.click("Members")
    soon(page, "The cluster is available, but n2 is unreachable.", ".verdict")
    soon(page, "The request rate and latency exclude n2.")
    cluster.kill(1)
    soon(page, "The quorum is lost: 1 of 3 voters", ".verdict")
    ensure("tolerated" not in page.text(), "a lost quorum looks like one failure")
