"""The Members and Logs views describe the cluster, whichever node responds."""

import json
import pathlib
import re
import shutil
import textwrap

from etcd_scenarios.cluster import Cluster
from etcd_scenarios.sandbox import ensure, ensure_equal

from .client import CONSOLE_HOST, Client

RUNBOOKS = pathlib.Path(__file__).parents[3] / "node/http/console/runbooks"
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
MESSAGES = """() => [...document.querySelectorAll('.logs summary')]
  .map(cell => cell.textContent.trim())"""


def check(sandbox, browser):
    cluster = Cluster(sandbox, "hearth", flags=["--http-hosts", CONSOLE_HOST])
    node = Client(cluster.http[0])
    page = browser.open(f"{node.url}livez")
    page.call("Page.addScriptToEvaluateOnNewDocument", source=FAKES)
    page.load(node.url)
    for step in verdicts, overview, idle_queues, runbook, logs, follow, log_lines, log_errors, failures:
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
    off = {"unready_reason": "the setup failed: <b>no</b> mail"}
    but = "The cluster is available, but"
    for changes, colour, text in [
        ([{}, down, low], "warn", f"{but} n1 is unreachable and n2 is low on disk space. Writes"),
        ([{}, {}, {}, down | {"awaited": True, "role": "learner"}], "good", "is healthy."),
        ([{}, low, low], "warn", "Writes are rejected"),
        ([{}, {"state": "quarantined"}, {}], "warn", f"{but} n1 is quarantined."),
        ([{"lost_values": 2}, {}, {}], "warn", f"{but} n0 has 2 lost values."),
        ([{"damaged_history_revision": 7}, {}, {}], "warn", f"{but} n0 has a damaged history."),
        ([{}, off, {}], "warn", f"{but} n1 is not ready."),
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
    members = [each | off for each in status["members"]]
    fake(page, "/v1/cluster", json.dumps(status | {"members": members}))
    soon(page, "No member serves the application.", ".verdict.bad")
    page.shows("are not ready: the setup failed: <b>no</b> mail.", "main")
    fake(page, "/v1/cluster", json.dumps(status | {"stale_release_nodes": ["n2"]}))
    soon(page, f"{but} n2 runs a stale release.", ".verdict.warn")
    search = {"name": "notes/:search:body", "node": "n1", "state": "building"}
    fake(page, "/v1/cluster", json.dumps(status | {"search_indexes": [search]}))
    soon(page, f"{but} n1 lacks a search index.", ".verdict.warn")
    search |= {"state": "failed", "error": "<b>no</b> space"}
    fake(page, "/v1/cluster", json.dumps(status | {"search_indexes": [search]}))
    page.click("Indexes")
    soon(page, "<b>no</b> space", ".searches")
    page.click("Members")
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


def overview(cluster, node, page):
    """the first page shows the start of the state, the backup, the history and the quotas"""
    for text in "Observed for", "Last backup", "History goes back", "Memory quota":
        soon(page, text, "main")
    status, time = node.call("GET", "/v1/cluster"), "2020-01-02T14:02:00Z"
    status["quota"] |= {"data_bytes": 900, "data_bytes_max": 1000}
    for backup, text, is_missing in [
        ({"state": "disabled"}, "Off", False),
        ({"state": "none"}, "None", True),
        ({"state": "stale", "last_time": time}, "2020-01-02 14:02:00 UTC", True),
        ({"state": "recent", "last_time": time, "failing": ["n1"]}, "skipped on n1", False),
    ]:
        fake(page, "/v1/cluster", json.dumps(status | {"backup": backup}))
        soon(page, text, "main")
        ensure_equal(f"a warning for {backup}", is_missing, "no recent backup" in page.text())
    page.shows("90%", ".stats .warn")


def idle_queues(cluster, node, page):
    """paused queues and due jobs without a worker are named, and values that are not current fade"""
    job = f"hearth/queues/mail/waiting/{1000:020}/01a2d383-626c-7d41-9b2c-5d8e3f70a410"
    page.run("() => { fakes = {} }")
    for key, text in [
        (job, "The queue mail has due jobs, but no worker."),
        ("hearth/queues/mail/paused", "To resume it, run hearth queue resume mail"),
        ("hearth/queues/paused", "paused: mail. To resume them, run hearth queue resume --all"),
    ]:
        node.put(key, "{}")
        for view in "Queues", "Members":
            page.click(view)
            soon(page, text, "main")
    node.request("DELETE", "/v1/kv?prefix=hearth/queues/")
    page.click("Queues")
    is_faded = "() => refresh() ?? getComputedStyle(document.querySelector('main table')).opacity < 1"
    fake(page, "/v1/cluster", "", 503)
    page.wait(is_faded)
    page.run("() => { fakes = {} }")
    page.wait(f"() => !({is_faded})()")
    page.click("Members")
    soon(page, "The cluster is healthy.", ".verdict")


def runbook(cluster, node, page):
    """the node serves the runbooks, with their exact commands and working links"""
    page.click("Open the runbook")
    page.shows("Backups and recovery", "article h2")
    select = "(selector, name) => [...document.querySelectorAll(selector)].map(it => it[name])"
    links, targets = set(), set()
    for path in sorted(RUNBOOKS.iterdir(), reverse=True):
        source, link = path.read_text(), f"#runbook?page={path.stem}"
        page.go("runbook", page=path.stem)
        page.shows(source.splitlines()[0].removeprefix("# "), "article h2")
        blocks = re.findall(r"```\w*\n(.*?)\n *```", source, re.DOTALL)
        shown = page.run(select, "article pre", "textContent")
        ensure_equal(f"the commands of {path.stem}", list(map(textwrap.dedent, blocks)), shown)
        ensure("](" not in page.text("article"), f"{path.stem} has a link that is not rendered")
        links |= set(page.run(select, "article a[href^='#']", "hash"))
        sections = page.run(select, "article [id]", "id")
        targets |= {link, *(f"{link}&{section.replace('-', '=', 1)}" for section in sections)}
    ensure_equal("the broken links", set(), links - targets)


def logs(cluster, node, page):
    """the logs of all members are merged, and their filters are part of the link"""
    # Listing the tokens is audited, so this makes each node log a line.
    for index, address in enumerate(cluster.http):
        Client(address).request("GET", "/v1/tokens", None, {"x-request-id": f"mark-{index}"})
    page.go("logs", text="MARK-", follow="on")
    soon(page, "Found 3 among")
    page.wait("() => refresh() ?? !!document.querySelector('option[value=n1]')")
    page.choose("[name=node]", "n1")
    soon(page, "Found 1 among")
    ensure_equal("the link", "#logs?node=n1&text=MARK-&follow=on", page.run("() => location.hash"))
    page.click("mark-1")
    page.wait("() => document.querySelector('[name=request_id]').value === 'mark-1'")
    soon(page, "1 recent line.")
    Client(cluster.http[2]).request("GET", "/v1/tokens", None, {"x-request-id": "mark-1"})
    soon(page, "2 recent lines.")
    page.choose("[name=level]", "error")
    soon(page, "No matching lines.")
    page.go("logs", follow="on")
    soon(page, "mark-2", ".logs")
    ensure_equal("the audit lines of all these reads", 1, page.text().count("GET /v1/logs by"))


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


def log_lines(cluster, node, page):
    """an entry is one line that begins with its meaning"""
    common = {"timestamp": "2030-01-01T12:00:00.000000Z", "node": "n0", "target": "hearth::module"}
    lines = {
        "DELETE /v1/kv prefix a/ by ada: success at revision 7": {
            "target": "audit", "message": "audit", "principal": "ada", "action": "DELETE /v1/kv",
            "object": "prefix a/", "result": "success", "revision": 7,
        },
        "slow request GET /cpu: 200 in 1235 ms": {
            "message": "slow request", "method": "GET", "route": "/cpu", "status": 200,
            "duration_ms": 1234.5678901234567, "request_id": "0123-" * 10,
        },
        f"{'long ' * 99} took=1.23s": {"message": "long " * 99, "took": "1.23456789s"},
    }
    fake(page, "/v1/logs", "\n".join(json.dumps(common | line) for line in lines.values()))
    page.go("logs")
    soon(page, "slow request GET /cpu", ".logs")
    ensure_equal("the lines", list(lines)[::-1], page.run(MESSAGES))
    heights = page.run("() => [...document.querySelectorAll('tr')].map(row => row.offsetHeight)")
    ensure(max(heights) < 35, f"an entry wraps: {heights}")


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
    """a stopped member and a lost quorum are reported, with the time at which they began"""
    stopped_at = page.run("() => new Date().toISOString().slice(0, 19)")
    cluster.kill(2)
    page.go("logs", follow="on")
    soon(page, "n2: logs are unavailable")
    page.click("Members")
    soon(page, "The cluster is available, but n2 is unreachable.", ".verdict")
    soon(page, "The request rate and latency exclude n2.")

    def shows_later_time():
        since = node.call("GET", "/v1/cluster")["state_since"]
        return since >= stopped_at and f"{since[11:19]} UTC" in page.text(".since")

    page.until("the time of the failure", lambda: shows_later_time() or page.run("refresh"))
    cluster.kill(1)
    soon(page, "The quorum is lost: 1 of 3 voters", ".verdict")
    ensure("tolerated" not in page.text(), "a lost quorum looks like one failure")
