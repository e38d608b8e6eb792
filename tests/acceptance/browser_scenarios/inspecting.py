"""The console's tools for real data: validation, search, folder deletion, sessions and charts."""

import base64
import json
import time
import uuid

from etcd_scenarios.sandbox import beside_hearthd, ensure, ensure_equal

from .browsing import PAGE_ROWS, shows_rows
from .client import Console
from .outcomes import drop


def check(sandbox, browser):
    lock = f"VERY_IMPORTANT_LOCK={sandbox.write('program.lock', '')}"
    node = Console(sandbox, "inspecting", "--compute-local-program-env", lock)
    page = browser.open(f"{node.url}#keys")
    for step in (
        invalid_json, formatted_json, hex_view, binary_keys, search, folder_delete,
        folder_conflicts, permanent_delete, indexes, queues, interrupted_jobs,
        schedules, sessions, age_names, compute, charts, changes,
    ):
        step(node, page)
        ensure(not page.errors, f"{step.__name__}: {page.errors}")
        sandbox.passed(step.__doc__)
    failed_backfill(sandbox, browser)
    sandbox.passed(failed_backfill.__doc__)


def failed_backfill(sandbox, browser):
    """the first page leads to the row that keeps a release from becoming ready"""
    node = Console(sandbox, "backfill")
    key = f"users/{7:020}"
    node.put(key, json.dumps({"email": "ann@example.com", "team": 1, "visits": 0}))
    node.server.stop()
    release = beside_hearthd("examples") / "blog_new"
    node.server.start(f"--app-listen={sandbox.address()}", hearthd=release)
    node.server.await_log("this release is not ready")
    page = browser.open(node.url)
    page.click("Show them")
    page.shows("profiles\tn1\tfailed\t1\tusers/", ".backfills")
    for shown in key, "its team does not exist":
        page.shows(shown, ".failures")
    node.put(f"teams/{1:020}", '"NO"')
    page.shows("watching\t0", ".backfills")
    ensure(not page.errors, f"failed_backfill: {page.errors}")


def changes(node, page):
    """a period is chosen from the chart of changes, which lists its fields and how to undo it"""
    node.put("prices/tea", '{"cents":9007199254740993,"name":"<b>"}')
    node.put("prices/tea", '{"cents":9007199254740992,"name":"<b>"}')
    last = node.item("prices/tea")["revision"]
    page.go("changes", prefix="prices/")
    page.shows("prices/ 2", ".legend")
    page.shows("cents: 9007199254740993 → 9007199254740992", ".transactions")
    ensure("revert" not in page.text(".period"), "the latest transactions are offered for a revert")
    page.run("() => [...document.querySelectorAll('.bars button:enabled')].at(-1).click()")
    page.shows("cents: 9007199254740993 → 9007199254740992", ".transactions")
    page.shows(f"--until {last} -- prices/", ".period")


def keys(node, prefix):
    return [item["key"] for item in node.call("GET", f"/v1/kv?prefix={prefix}&limit=1000")["items"]]


def invalid_json(node, page):
    """invalid JSON is shown while typing and in the review, and other text is not"""
    for key, value, content_type, is_json in [
        ("typed", "1", "application/ld+json; charset=utf-8", True),
        ("array", "[]", None, True),
        ("broken", '{"a": ', None, True),
        ("ini", "[section]", None, False),
    ]:
        node.put(key, value, content_type)
        page.open_key(key)
        ensure_equal(f"a warning for {key}", key == "broken", bool(page.text(".json")))
        page.type("textarea", ",")
        page.click("Save…")
        for selector in ".json", ".review":
            ensure_equal(f"{selector} of {key}", is_json, "Invalid JSON" in page.text(selector))
        page.type("textarea", "{}", replace=True)
        ensure_equal("the warning after a correction", "", page.text(".json"))
        page.save()


def formatted_json(node, page):
    """JSON is shown formatted with every token intact, and is rewritten only on request"""
    stored = r'{"2":9007199254740993,"1":[1.0E+2,{ }],"1":"\u00e9\\\",[ ]"}'
    formatted = "\n".join([
        "{", '  "2": 9007199254740993,', '  "1": [', "    1.0E+2,", "    {}", "  ],",
        r'  "1": "\u00e9\\\",[ ]"', "}",
    ])
    node.put("compact", stored)
    page.open_key("compact")
    ensure_equal("the shown value", formatted, page.text(".formatted"))
    page.click("Save…")
    page.says("no changes")
    page.click("Edit")
    page.type("textarea", " ")
    page.save()
    ensure_equal("the edited value", f"{stored} ".encode(), node.item("compact")["value"])
    page.click("Format")
    page.save()
    ensure_equal("the formatted value", formatted.encode(), node.item("compact")["value"])


def hex_view(node, page):
    """the hex view has offsets and a text column, is bounded, and keeps an edit"""
    node.put("blob", b"\0" * 16 + b"Hi\xff" + b"\0" * 65536)
    page.open_key("blob")
    page.shows(f"0010  48 69 ff{' 00' * 13}  Hi{'.' * 14}\n", ".hex")
    page.shows("19 more bytes", ".hex")
    page.open_key("new")
    page.type("textarea", "é")
    page.click("Show hex")
    page.shows("0000  c3 a9", ".hex")
    page.click("Show text")
    page.save()
    ensure_equal("the value", "é".encode(), node.item("new")["value"])


def binary_keys(node, page):
    """keys and folders that are not UTF-8 open read-only, with links and history"""
    names = [b"\0\xff", b"bin/\xc3", b"bin/\xc3\xa9\xff", b"bin/\xfe/", b"bin/\xfe/a", b"bin/\xff"]
    for name in names:
        node.put_binary(name, name.hex().encode())
    for name in names:
        page.go("keys", key_base64=base64.b64encode(name))
        page.until(f"the value of {name}", lambda: page.value() == name.hex())
    shows_rows(page, [r'"\xfe/"', r'"\xc3"', r'"é\xff"', r'"\xff"'])
    page.click(r'"\xfe/"')
    shows_rows(page, [r'"bin/\xfe/"', "a"])
    node.put_binary(b"bin/\xfe/a", b"new")
    page.click("a")
    page.until("the value", lambda: page.value() == "new")
    ensure(not any(map(page.offers, ["Save…", "Delete…", "Delete folder…"])), "a write is offered")
    page.shows(f"- {names[4].hex()}\n+ new", ".history")
    page.go("keys", key_base64=base64.b64encode(b"bin/\xfd"))
    page.shows("does not exist", ".summary")
    page.go("keys", key_base64="!")
    page.shows("bin/", ".keys")


def search(node, page):
    """a search finds text within names, across folders and pages"""
    names = [f"{number:05}/Name" for number in range(10_001)]
    node.put_many([f"users/{name}" for name in names])
    page.go("keys", prefix="users/")
    page.type("[name=contains]", "00/nA")
    shows_rows(page, names[::100][:PAGE_ROWS])
    ensure(not page.offers("Delete folder…"), "search results offer a deletion")
    page.click("Next page")
    shows_rows(page, names[-1:])


def review_deletion(page, prefix, text):
    page.go("keys", prefix=prefix)
    page.shows(prefix, ".breadcrumbs")
    page.click("Delete folder…")
    page.shows(text, ".review")


def folder_delete(node, page):
    """a folder delete is audited and shows how to undo it, even if its response is lost"""
    node.put_many(["old", "older/a", *(f"old/{number:04}/a" for number in range(1099))])
    before = node.put("old/last", "x")
    review_deletion(page, "old/", "1,100 keys")
    page.click("Cancel")
    review_deletion(page, "old/", "1,100 keys")
    page.intercept("*/v1/txn", "Response")
    page.click("Delete 1,100 keys")
    drop(page)
    page.stop_intercepting()
    page.says(f"Deleted 1,100 keys at revision {before + 1}.")
    ensure_equal("the remaining keys", ["old", "older/a"], keys(node, "old"))
    page.shows(f"hearth kv revert --to {before} --until {before + 1} -- old/", ".review")
    page.go("logs", text="old/", follow="on")
    page.shows(f"success at revision {before + 1}", ".logs")


def folder_conflicts(node, page):
    """a changed folder is not deleted, and a confirmation ends with the folder's list"""
    names = [f"busy/{number:03}" for number in range(300)]
    node.put_many(names)
    review_deletion(page, "busy/", "300 keys")
    page.click("All keys")
    page.until("the confirmation to close", lambda: not page.text(".review"))
    for key in names[-1], "busy/new":
        review_deletion(page, "busy/", "300 keys")
        node.put(key, "changed")
        page.click("Delete 300 keys")
        page.says("Not deleted: the folder has changed")
    ensure_equal("the remaining keys", [*names, "busy/new"], keys(node, "busy/"))


def permanent_delete(node, page):
    """a folder delete needs a typed confirmation unless it is known that it can be undone"""
    node.put("huge/a", "x")
    for status, text in (503, "may be impossible to undo"), (200, "cannot be undone"):
        page.intercept("*/v1/history?prefix=*", "Request")
        review_deletion(page, "huge/", "Counting")
        page.call(
            "Fetch.fulfillRequest", requestId=page.next_paused()["requestId"], responseCode=status,
            body=base64.b64encode(b'{"is_delete_undoable":false}').decode(),
        )
        page.shows(text, ".review")
        for typed in "delete", " permanently":
            ensure(not page.offers("Delete 1 key"), "the deletion needs no confirmation")
            page.type("[name=confirmation]", typed)
    page.stop_intercepting()
    page.click("Delete 1 key")
    page.says("Deleted 1 key ")
    ensure("revert" not in page.text(".review"), "an undo is promised")


def indexes(node, page):
    """an index shows its rows, or the reason why its build failed"""
    node.put_many(["twins/a", "twins/b"], text='{"city":"Oslo"}')
    for kind in "by", "unique":
        node.call("PUT", f"/v1/indexes/twins/:{kind}:city")
    page.click("Indexes")
    for shown in "ready\t2\t2 rows", "failed", "twins/b":
        page.shows(shown, ".indexes")


def queues(node, page):
    """the first page leads to the failed jobs of a queue, and their errors"""
    job = {"payload": {"to": "ada"}, "attempts": 5, "error": "no mailbox", "failed_at_ms": 10**12}
    node.put("hearth/queues/mail/failed/1", json.dumps(job))
    node.put("hearth/queues/mail/failed/2", "not a job")
    page.click("Members")
    page.shows("2 jobs failed.")
    page.click("Show queues")
    page.shows("mail\tnone\t0\t0\t0\t0\t0\t2", ".queues")
    for shown in "no mailbox", "2001-09-09 01:46:40 UTC", '{"to":"ada"}':
        page.shows(shown, ".jobs")


def interrupted_jobs(node, page):
    """the first page leads to interrupted jobs, their reason and the command that releases them"""
    key = f"hearth/queues/images/retrying/{1:020}/{uuid.uuid4()}"
    node.put(key, json.dumps({"attempts": 1, "crashes": 1, "payload": 7}))
    page.click("Members")
    page.shows("1 interrupted job is waiting.")
    page.click("Show the reason")
    page.shows("images\tnone\t0\t0\t0\t0\t1\t0", ".queues")
    page.shows("1 interrupted job of images waits for a worker.", ".interrupted")
    page.shows("hearth queue retry images --all --state interrupted", ".interrupted")
    node.call("DELETE", f"/v1/kv/{key}")
    page.until("the notice to disappear", lambda: not page.text(".interrupted"))


def schedules(node, page):
    """schedules show their slots, and the first page warns of those that are overdue or ahead"""
    ensure("Schedules" not in page.text(), "an empty table of schedules is shown")
    now_ms, day_ms = int(time.time() * 1000), 86_400_000
    for name, slot_ms, last_ms in [
        ("new", now_ms, None), ("late", 10**12, 10**12), ("early", now_ms + 10 * day_ms, None),
    ]:
        slots = {"slot_ms": slot_ms, "last_slot_ms": last_ms, "next_slot_ms": slot_ms + day_ms}
        node.put(f"hearth/schedules/{name}", json.dumps(slots | {"definition": "every 24h"}))
    page.click("Members")
    for shown in "The schedule late is overdue by", "The schedule early is ahead by 10 d":
        page.shows(shown)
    ensure("The schedule new" not in page.text(), "a schedule that is on time has a warning")
    page.click("Show schedules")
    late = "late\tevery 24h\t2001-09-09 01:46:40 UTC\t2001-09-10 01:46:40 UTC\toverdue by"
    for shown in late, "new\tevery 24h\tnone", "on time", "ahead by 10 d":
        page.shows(shown, ".schedules")


def sessions(node, page):
    """holders differ from waiters, and a session shows its remaining time and keys"""
    holder, waiter = node.open_session("first"), node.open_session("second")
    node.call("PUT", f"/v1/locks/job?session={holder}")
    node.request("PUT", f"/v1/locks/job?session={waiter}&wait=10ms&keep=true")
    node.put_binary(b"a\xff", b"attached", lease=holder)
    node.put_many([f"jobs/{number}" for number in range(100)], session=holder)
    page.click("Locks")
    page.shows("holds job", ".sessions tbody tr:first-child")
    page.shows("waits for job", ".sessions tbody tr:last-child")
    page.shows("1. second", ".locks td:last-child")
    page.click("first")
    page.wait("() => /Expires in (59|60) min/.test(document.body.innerText)")
    page.shows("Showing 100 of 101 keys", ".session")
    page.click(r'"a\xff"')
    page.until("the attached key", lambda: page.value() == "attached")
    page.go("locks", session=waiter)
    page.shows("No keys.", ".session")
    page.click("Close…", reply=True)
    page.shows("expired or was closed", ".session")


def age_names(node, page):
    """the Ages view lists the names by page and by prefix, and each links to its ages"""
    for age in range(21):
        node.call("PUT", "/age", {"name": f"a&b {age:02}", "age": 100 + age})
    page.click("Ages")
    page.click("Next page")
    page.click("a&b 20")
    page.shows("120", ".ages")
    ensure(page.offers("First page"), "opening a name left the page of names")
    page.type("[name=prefix]", "a&b 1")
    page.shows("a&b 19\t1 entry", ".names")
    ensure("a&b 09" not in page.text(".names"), "the prefix is ignored")


def compute(node, page):
    """the Ages view calls the compute endpoints, and no token is requested without a need"""
    page.click("Ages")
    page.click("Compute a sum")
    page.click("Run the program")
    page.wait(r"() => /Sum [45],\d{3},\d{3} .*Exit status \d+ /s.test(document.body.innerText)")
    ensure(not page.offers("Log in"), "the login form is shown without authentication")


def charts(node, page):
    """the charts sum the members' rates and latencies over five minutes, with gaps"""
    # The page gets a clock that the test sets. Each member serves 50 requests per second, but their
    # counters differ, and n2 restarts between two samples without its counter decreasing.
    script = """
      window.seconds = 0;
      performance.now = () => 1000 * seconds;
      const realFetch = fetch;
      window.fetch = async (path, options) => {
        if (path === '/v1/cluster') return Response.json(CLUSTER);
        if (!path.startsWith('/metrics')) return realFetch(path, options);
        const starts = path.endsWith('n2') ? 1 + (seconds >= 350) : 0;
        const count = 50 * seconds + 1e6 * starts;
        const text = () => [
          `process_start_time_seconds{node="n"} ${starts}`,
          `hearth_http_requests_total{status="200"} ${count}`,
          `hearth_http_request_duration_seconds_bucket{le="0.002"} 0`,
          `hearth_http_request_duration_seconds_bucket{le="0.004"} ${count}`,
        ].join('\\n');
        return { ok: true, text };
      };"""
    cluster = node.call("GET", "/v1/cluster")
    cluster["members"].append(cluster["members"][0] | {"name": "n2", "lag": 42})
    source = script.replace("CLUSTER", json.dumps(cluster))
    page.call("Page.addScriptToEvaluateOnNewDocument", source=source)
    page.load(node.url)
    page.shows("n2 42", ".charts")
    # Samples the given times, and returns the request rates, the legends and the lines.
    rates, text, lines = page.run(
        """async (cluster, times) => {
          const { samples, takeSample } = await import('/console/samples.js');
          const view = (await import('/console/members.js')).membersView();
          for (seconds of times) await takeSample(cluster);
          view.showCluster(cluster);
          view.showSamples();
          const lines = [...view.element.querySelectorAll('path.series-0')];
          const rates = samples.map(sample => sample.requestRate ?? null);
          return [rates, view.element.textContent, lines.map(it => it.getAttribute('d'))];
        }""",
        cluster, [*range(10, 201, 10), *range(300, 401, 10)],
    )
    ensure_equal("five minutes of rates", [*[100] * 11, None, *[100] * 4, 50, *[100] * 5], rates)
    for shown in "all 100", "p50 3p99 3.98", "5 min ago":
        ensure(shown in text, f"{shown!r} is not in {text!r}")
    ensure_equal("the parts of each line", [2, 2, 2], [line.count("M") for line in lines])
