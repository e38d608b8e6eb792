"""The Tables view, the retry of a job, and local reads without a quorum."""

import json
import time

from etcd_scenarios.cluster import Cluster
from etcd_scenarios.sandbox import ensure, ensure_equal, wait_until

from .client import Client, Console

CELLS = """() => [...document.querySelectorAll('.rows tr')]
  .map(row => [...row.cells].slice(0, -1).map(cell => cell.textContent).join('|'))"""
FIRST = '{"customer":15,"amount":12345678901234567890.10,"note":"<b>,\\"next\\":1}"}'


def key(number):
    return f"pay/{number:020}"


def shows_rows(page, *expected):
    page.until(f"the rows {expected}", lambda: page.run(CELLS)[1:] == list(expected))


def grid(node, page):
    """a table is a grid with plain keys and exact numbers, in the order of its key or an index"""
    page.shows("No tables yet")
    node.call("PUT", "/v1/indexes/pay/:by:customer,amount::number")
    node.put("hearth/tables/pay/", '{"key":["integer"],"columns":["customer","amount"]}')
    node.put(key(2**64 - 1), FIRST)
    node.put(key(2), '{"customer":5,"amount":10}')
    node.put(key(3), '{"customer":15,"amount":9.5,"note":null}')
    rows = "2|5|10|", "3|15|9.5|null", f'{2**64 - 1}|15|12345678901234567890.10|<b>,"next":1}}'
    shows_rows(page, *rows)
    ensure_equal("the headings", "id ↑integer|customerunknown|amountunknown|noteunknown", page.run(CELLS)[0])
    page.shows("3", ".table-list")
    page.run("() => document.querySelector('.rows th a').click()")
    shows_rows(page, *reversed(rows))
    page.type("[name=equal0]", "3")
    page.press("Enter")
    shows_rows(page, rows[1])
    page.type("[name=equal0]", "x")
    page.press("Enter")
    page.shows("must be an integer", ".table-main")
    page.choose("[name=index]", "pay/:by:customer,amount::number")
    page.shows("customer =")
    page.type("[name=equal0]", "15")
    page.type("[name=start]", "10")
    page.press("Enter")
    shows_rows(page, rows[2])
    page.resize(360, 640)
    overflow = "() => document.documentElement.scrollWidth - document.documentElement.clientWidth"
    ensure_equal("the overflow on a phone", 0, page.run(overflow))
    page.resize(1180, 720)


def paging(node, page):
    """a long table has pages"""
    node.put("hearth/tables/long/", '{"key":["string"],"columns":[]}')
    node.put_many([f"long/{number:02}" for number in range(51)], text="7")
    page.go("tables", table="long/")
    page.shows("50 of 51 rows")
    page.click("Next page")
    shows_rows(page, "50|7")


def restoring(node, page):
    """a row shows its changes by field, and a version is restored unless the row has changed"""
    original = '{"customer":5,  "amount":10.00}'
    node.put(key(9), original, "application/json", ttl="1h")
    node.put(key(9), '{"customer":5,"amount":0}', keep_expiry="true")
    page.go("tables", table="pay/")
    page.click("9")
    page.shows("amount\n10.00 → 0", ".history")
    ensure("customer" not in page.text(".history details"), "an unchanged field is listed")
    page.click("Restore…")
    page.shows("0 → 10.00", ".review")
    node.put(key(9), '{"customer":5,"amount":1}', keep_expiry="true")
    page.click("Restore this row")
    page.says("Not restored: the row has changed")
    page.shows("0 → 1", ".history")
    page.shows("customer", ".history details:nth-child(3)")
    page.click("Restore…")
    page.click("Restore this row")
    page.says("Restored")
    item = node.item(key(9))
    ensure_equal("the row", [original.encode(), "application/json"], [item["value"], item["content_type"]])
    ensure(item["expires_in_ms"], "the TTL was lost")
    page.click("Close")

    node.put(key(8), '{"note":"permanent"}')
    node.put(key(8), '{"note":"temporary"}', ttl="1h")
    page.click("8")
    page.click("Restore…")
    page.shows("no longer expires", ".review")
    page.click("Restore this row")
    page.says("Restored")
    ensure_equal("the TTL of a permanent version", None, node.item(key(8))["expires_in_ms"])
    page.click("Close")


def past(node, page):
    """a deleted row is found as of a time, and restored"""
    node.put(key(9), '{"customer":5,"amount":10.00,"note":"kept"}')
    # A time includes only the changes up to a second before it, and is entered in whole seconds.
    time.sleep(2.1)
    moment = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime())
    node.call("DELETE", f"/v1/kv/{key(9)}")
    page.go("tables", table="pay/", equal=9)
    page.shows("No matching rows")
    page.choose("[name=at]", moment)
    page.click("Find")
    page.click("9")
    page.click("Restore this version…")
    page.click("Restore this row")
    page.says("Restored")
    ensure(b"kept" in node.item(key(9))["value"], "another version was restored")


def add_users(node):
    types = {
        "name": {"type": "text", "is_required": True, "is_not_null": True}, "credit": {"type": "decimal"},
        "seen": {"type": "time"}, "avatar": {"type": "bytes"}, "is_banned": {"type": "boolean", "default": "false"},
    }
    node.put("hearth/tables/users/", json.dumps({"key": ["string", "integer"], "columns": list(types), "types": types}))
    ann = '{"name":"Ann","credit":"9.50","seen":[2027,9,13,0,0,0,1,0,0],"avatar":"AP8Q"}'
    node.put("users/a%20b#-9999999999999999998", ann, ttl="1h")
    node.put(f"users/c#{1:020}", '{"name":"\\"Bo\\"","credit":"120","seen":"2027-01-09T12:30:00Z[UTC]","is_banned":true}')


ANN = r"a b|-2|Ann|9.50|2027-01-09T12:00:00Z|\x00ff10|false"


def filtering(node, page):
    """any column filters by its type and default, and a scan says where it stopped"""
    def find(column, operator, value):
        page.type("[name=column]", column, replace=True)
        page.choose("[name=operator]", operator)
        page.type("[name=value]", value, replace=True)
        page.press("Enter")

    add_users(node)
    page.go("tables", table="users/")
    page.shows("2 rows")
    for condition in ("credit", "lt", "100"), ("seen", "eq", "2027-01-09 12:00"), ("is_banned", "eq", "false"):
        find(*condition)
        shows_rows(page, ANN)
        page.click("Clear")
        page.shows("Bo", ".rows")
    find("credit", "eq", "much")
    page.shows("is not of the type decimal", ".table-main")
    for thousand in range(2):
        node.put_many([f"long/many-{thousand}-{number}" for number in range(1000)], text="7")
    page.go("tables", table="long/", column="value", operator="eq", value="7")
    page.shows("among 1,000 rows. The scan stopped there")


def editing(node, page):
    """a cell is edited with the checks of its type, unless the row has changed, and has a plain key everywhere"""
    def edit(column, text):
        selector = f"[aria-label='Edit {column}']"
        page.shows("Edit…", selector)
        page.run("selector => document.querySelector(selector).click()", selector)
        page.type("[name=cell]", text, replace=True)
        page.click("Review…")

    ann = "users/a%20b#-9999999999999999998"
    page.go("changes", prefix="users/")
    page.click("users a b, -2")
    edit("credit", "much")
    page.shows("the column credit must be a number", ".review")
    edit("is_banned", "true")
    page.click("Write this")
    page.says("Saved")
    item = node.item(ann)
    ensure(item["value"].endswith(b'"avatar":"AP8Q","is_banned":true}') and item["expires_in_ms"], item)
    edit("name", "Anne")
    page.shows('"Ann" → "Anne"', ".review")
    node.put(ann, item["value"].decode().replace("true", "false"))
    page.click("Write this")
    page.says("the row has changed")
    page.go("keys", prefix="users/")
    page.shows("a b, -2", ".keys")
    page.click("Show as a table")


def downloading(sandbox, page):
    page.browser.call("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(sandbox.directory))
    page.click("Download CSV")
    expected = [
        '"id1","id2","name","credit","seen","avatar","is_banned"',
        r'"a b",-2,"Ann","9.50","2027-01-09T12:00:00Z","\x00ff10",false',
        '"c",1,"""Bo""","120","2027-01-09T12:30:00Z",,true',
    ]
    wait_until("the CSV", lambda: (sandbox.directory / "users.csv").read_text().splitlines() == expected)
    sandbox.passed("a table is downloaded as CSV")


def retry(node, page):
    """a failed job is retried with its exact payload and all of its attempts"""
    job_id, payload = "01a2d383-626c-7d41-9b2c-5d8e3f70a410", '{"2":1.10,"1":9007199254740993}'
    job = f'{{"attempts":5,"crashes":1,"error":"x","failed_at_ms":1000,"payload":{payload},"later":1}}'
    node.put(f"hearth/queues/mail/failed/{job_id}", job)
    page.go("queues", queue="mail")
    page.click("Retry")
    page.says("is due again")
    page.shows("No failed jobs")
    waiting = node.item(f"hearth/queues/mail/waiting/{1000:020}/{job_id}")["value"].decode()
    ensure_equal("the job", f'{{"attempts":0,"payload":{payload},"later":1}}', waiting)


def without_quorum(sandbox, browser):
    # A linearizable read would wait for longer than the test.
    cluster = Cluster(sandbox, "hearth", flags=["--request-timeout=4m"])
    node = Client(cluster.http[0])
    node.put("hearth/tables/users/", json.dumps({"key": ["string"], "columns": []}))
    node.put("users/ann", '{"city":"Oslo"}')
    page = browser.open(node.url)
    page.shows("hearthd 0.", ".members")
    node.item("users/ann")
    cluster.kill(1)
    cluster.kill(2)
    page.close()
    page = browser.open(f"{node.url}#tables")
    shows_rows(page, "ann|Oslo")
    page.shows("local data, which may be stale")
    page.click("ann")
    page.shows("unavailable without a leader", ".history")
    page.go("keys", prefix="users/")
    page.shows("ann", ".keys")
    cluster.start(1, 2)
    page.until("current data", lambda: "may be stale" not in page.text())
    browser.close_pages()
    cluster.destroy()
    sandbox.passed("without a quorum, the console shows local data and says so")


def check(sandbox, browser):
    node = Console(sandbox, "tables")
    page = browser.open(f"{node.url}#tables")
    for test in grid, paging, restoring, past, retry, filtering, editing:
        test(node, page)
        sandbox.passed(test.__doc__)
    downloading(sandbox, page)
    browser.close_pages()
    node.server.kill()
    without_quorum(sandbox, browser)
