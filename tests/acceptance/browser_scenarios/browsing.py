"""The console stays usable with many keys, continuous writes, many tabs and only a keyboard."""

import urllib.parse

from etcd_scenarios.sandbox import ensure, ensure_equal

from .chromium import FIND
from .client import Console

PAGE_ROWS = 100
ROWS = "() => [...document.querySelectorAll('.keys tbody a')].map(link => link.textContent)"


def check(sandbox, browser):
    node = Console(sandbox, "browsing")
    page = browser.open(f"{node.url}#keys")
    for step in many_keys, links, line_breaks, writes, keyboard, narrow_window, tabs:
        step(node, page)
        ensure(not page.errors, f"{step.__name__}: {page.errors}")
        sandbox.passed(step.__doc__)


def shows_rows(page, expected):
    page.until(f"the rows {expected[:3]}", lambda: page.run(ROWS) == expected)


def many_keys(node, page):
    """a refresh reads and shows one page, however many keys are written"""
    page.shows("No matching keys.")
    flat = [f"key{number:04}" for number in range(3000)]
    node.put_many(flat + [f"app/{number:04}/name" for number in range(3000)])
    shows_rows(page, ["app/", *flat[: PAGE_ROWS - 1]])
    page.click("Next page")
    shows_rows(page, flat[PAGE_ROWS - 1 : 2 * PAGE_ROWS - 1])
    page.click("First page")
    page.click("app/")
    shows_rows(page, [f"{number:04}/" for number in range(PAGE_ROWS)])
    for sent in page.requests:
        url = urllib.parse.urlsplit(sent["url"])
        if url.path == "/v1/kv":
            query = urllib.parse.parse_qs(url.query)
            is_cheap = int(query["limit"][0]) <= PAGE_ROWS and not {"count", "values"} & set(query)
            ensure(is_cheap, f"an expensive refresh: {url}")
    page.click("Count keys")
    page.shows("3,000 keys")


def links(node, page):
    """folders and keys have links, and Back and Forward work"""
    page.click("0007/")
    page.click("name")
    page.shows("app/0007/name", ".editor")
    ensure_equal("the link", "#keys?key=app/0007/name", page.run("() => location.hash"))
    page.run("() => history.back()")
    page.until("the editor to close", lambda: page.value() is None)
    page.run("() => history.back()")
    page.shows("0099/", ".keys")
    page.run("() => history.go(2)")
    page.shows("app/0007/name", ".editor")
    other = page.browser.open(page.run("() => location.href"))
    other.until("the linked value", lambda: other.value() == "x")
    shows_rows(other, ["name"])
    other.close()


def line_breaks(node, page):
    """single-line fields keep the line breaks of a linked name or prefix"""
    page.go("ages", name="two\r\nlines")
    page.type("[name=age]", "36")
    page.press("Enter")
    page.says("Appended 36")
    ensure_equal("the ages", [["two\r\nlines", 36]], node.call("GET", "/age/two%0D%0Alines"))
    node.put_many(["two\nlines/a", "two\nlines/b"])
    page.go("keys", prefix="two\nlines/")
    shows_rows(page, ["a", "b"])
    page.type("[type=search]", "b")
    shows_rows(page, ["b"])
    page.click("New key…", reply=page.run("() => document.querySelector('[type=search]').value"))
    page.until("the key with a line break", lambda: page.value() == "x")


def writes(node, page):
    """clicks and focus survive writes that change and move the rows"""
    node.put("live/m", "clicked")
    page.go("keys", prefix="live/")
    shows_rows(page, ["m"])
    box = page.run(f"() => ({FIND})('m').getBoundingClientRect().toJSON()")
    mouse = {"x": box["x"] + 4, "y": box["y"] + 4, "button": "left", "clickCount": 1}
    page.call("Input.dispatchMouseEvent", type="mousePressed", buttons=1, **mouse)
    node.put_many(["live/a", "live/b"])
    node.put("live/m", "clicked")
    # Refreshes do not overlap, so the second request shows that the first has been handled.
    page.run("() => true")
    page.requests.clear()
    page.until("two refreshes", lambda: sum("live/" in sent["url"] for sent in page.requests) >= 2)
    page.call("Input.dispatchMouseEvent", type="mouseReleased", **mouse)
    page.until("the clicked key", lambda: page.value() == "clicked")
    shows_rows(page, ["a", "b", "m"])

    page.run(f"() => ({FIND})('b').focus()")
    node.call("DELETE", "/v1/kv/live/a")
    node.put_many(["live/0", "live/b", "live/c"])
    shows_rows(page, ["0", "b", "c", "m"])
    ensure_equal("the focus", "b", page.run("() => document.activeElement.textContent"))


def keyboard(node, page):
    """a key can be found, edited and closed with the keyboard, and all controls have names"""
    page.click("Members")
    page.shows("requests/s in the cluster")
    page.press("/")
    page.call("Input.insertText", text="live/c")
    shows_rows(page, ["c"])

    def tab_to(condition):
        page.until(condition, lambda: page.run(f"() => {condition}") or page.press("Tab"))

    tab_to("document.activeElement.matches('.keys a')")
    page.press("Enter")
    tab_to("document.activeElement.matches('textarea')")
    page.call("Input.insertText", text="y")
    page.press("Enter", ctrl=True)
    page.shows("Review the changes")
    for element in page.call("Accessibility.getFullAXTree")["nodes"]:
        if element.get("role", {}).get("value") in ("button", "link", "textbox", "combobox"):
            ensure(element["name"]["value"], f"a control has no name: {element}")
    tab_to("document.activeElement.textContent === 'Write this'")
    page.press("Enter")
    page.says("Saved")
    page.press("Escape")
    page.until("the editor to close", lambda: page.value() is None)


def narrow_window(node, page):
    """neither a view nor the loaded API page overflows a narrow window"""
    node.put("w" * 300, "w" * 300)
    node.open_session("w" * 200)
    page.resize(360, 640)

    def fits():
        overflow = "({ scrollWidth, clientWidth }) => scrollWidth - clientWidth"
        ensure_equal("overflow", 0, page.run(f"() => ({overflow})(document.documentElement)"))

    views = {
        "Members": "Latency", "Ages": "lines", "Locks": "www", "Logs": "recent lines",
        "Indexes": "No indexes", "Backfills": "No backfills",
        "Changes": "per minute", "Queues": "No queues", "Runbook": "quorum",
    }
    for view, text in views.items():
        page.click(view)
        page.shows(text, "main")
        fits()
    page.go("keys", prefix="w", key="w" * 300)
    page.shows("Created at revision")
    fits()
    page.load(f"{node.url}docs")
    page.shows("/v1/kv", "#api")
    ensure("Loading" not in page.text("#intro"), "the API page keeps its loading text")
    page.run("() => document.querySelectorAll('details').forEach(it => (it.open = true))")
    fits()


def tabs(node, page):
    """ten visible tabs stay live over HTTP/1.1, and can write"""
    pages = [page.browser.open(f"{node.url}#keys?key=live/m") for _ in range(10)]
    pages[-1].type("textarea", "X")
    pages[-1].save()
    for other in pages[:-1]:
        ensure(not other.run("() => document.hidden"), "a tab is hidden")
    node.put("live/seen-by-all", "x")
    for other in pages:
        other.shows("seen-by-all", ".keys")
