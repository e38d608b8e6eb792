"""The console's editor changes only what the user edited, and loses no edit without a prompt."""

from etcd_scenarios.sandbox import ensure, ensure_equal, wait_until

from .client import Console

# The nearest JavaScript number is one less.
LARGE_SESSION = 2**53 + 1
MARKUP = "<img src=x onerror=window.ran=1><script>window.ran=1</script>"


def check(sandbox, browser):
    node = Console(sandbox, "editing")
    page = browser.open(f"{node.url}#keys")
    for step in expiry, text, names, files, conflicts, late_response, prompts, history, markup:
        step(sandbox, node, page)
        ensure(not page.errors, f"{step.__name__}: {page.errors}")
        sandbox.passed(step.__doc__)


def expiry(sandbox, node, page):
    """a save keeps the deadline, session and content type unless they are edited"""
    for session in LARGE_SESSION - 1, LARGE_SESSION:
        node.etcd.call("POST", "/v3/lease/grant", {"ID": str(session), "TTL": "3600"})
    node.put("timed", "one", ttl="1h")
    node.put("bound", "one", "Text/X-Odd; Charset=latin1", session=LARGE_SESSION)
    for key in "timed", "bound":
        page.open_key(key)
        page.type("textarea", "X")
        before = node.item(key)
        page.save()
        after = node.item(key)
        ensure_equal(key, b"oneX", after["value"])
        for name in "content_type", "session":
            ensure_equal(f"{name} of {key}", before.get(name), after.get(name))
        if key == "timed":
            ensure(0 < after["expires_in_ms"] <= before["expires_in_ms"], f"{before} -> {after}")
    page.shows(f"with session {LARGE_SESSION}", ".summary")

    page.open_key("timed")
    page.type("[name=type]", "application/json")
    page.choose("[name=expiry]", "ttl")
    page.type("[name=ttl]", "soon")
    page.save("Not written: ttl")
    page.type("[name=ttl]", "48h", replace=True)
    page.click("Save…")
    page.shows("Content type: none → application/json", ".review")
    page.save()
    item = node.item("timed")
    ensure_equal("the item", (b"oneX", "application/json"), (item["value"], item["content_type"]))
    ensure(item["expires_in_ms"] > 47 * 3600_000, item)
    page.shows(f"Revision {item['revision']},", ".summary")
    page.choose("[name=expiry]", "never")
    page.save()
    ensure_equal("the TTL", None, node.item("timed")["expires_in_ms"])

    page.click("Locks")
    page.shows(str(LARGE_SESSION), ".sessions")
    page.click("Close…", reply=True)
    page.says(f"Closed session {LARGE_SESSION}.")
    sessions = [item["session"] for item in node.call("GET", "/v1/sessions")["items"]]
    ensure_equal("the open sessions", [LARGE_SESSION - 1], sessions)


def text(sandbox, node, page):
    """line endings, byte order marks and binary values survive an edit"""
    for index, (before, after) in enumerate([
        ("a\r\nb\r\n", "a\r\nb\r\nX\r\n"),
        ("\ufeff\n a\u00a0\u2028e\u0301\x1b🔥\t", "\ufeff\n a\u00a0\u2028e\u0301\x1b🔥\tX\n"),
        ("", "X\n"),
    ]):
        node.put(f"text/{index}", before)
        page.open_key(f"text/{index}")
        page.click("Save…")
        page.says("no changes")
        page.type("textarea", "X\n")
        page.save()
        ensure_equal(repr(before), after.encode(), node.item(f"text/{index}")["value"])
    for index, value in enumerate([b"a\rb", b"a\r\nb\n", b"a\0b", b"caf\xe9"]):
        node.put(f"bytes/{index}", value)
        page.open_key(f"bytes/{index}")
        ensure(page.run("() => document.querySelector('textarea').readOnly"), "an editable value")
        page.type("[name=type]", "a/b")
        page.save()
        ensure_equal("a read-only value", value, node.item(f"bytes/{index}")["value"])


def names(sandbox, node, page):
    """keys with URL syntax, spaces or invalid UTF-8 are not confused with others"""
    keys = ["a//b", "a/../b", "/", "b/", " b ", "b\n", "%2F+%", "#?&=\\", "\ufeffb", "k" * 1024]
    for key in [*keys, "b", "a/b", ".", "..", "odd/\ufffd"]:
        node.put(key, ascii(key))
    for key in keys:
        page.open_key(key)
        page.type("textarea", "X")
        page.save()
        ensure_equal(repr(key), f"{key!a}X".encode(), node.item(key)["value"])
    ensure_equal("versions", [1, 1], [node.item(key)["version"] for key in ("b", "a/b")])
    for key in ".", "..":
        page.open_key(key)
        ensure_equal(key, ascii(key), page.value())
        ensure(not page.offers("Save…") and not page.offers("Delete…"), f"{key} is writable")
    page.click('" b "')
    page.until("the linked key", lambda: page.value() == "' b 'X")

    node.put_binary(b"odd/\xff", b"binary")
    page.go("keys", prefix="odd/")
    for label, value in (r'"\xff"', "binary"), ("\ufffd", ascii("odd/\ufffd")):
        page.click(label)
        page.until(f"the value of {label}", lambda: page.value() == value)


def files(sandbox, node, page):
    """binary uploads and downloads are exact, and an oversized file is refused"""
    content = bytes(range(256)) * 6144
    (sandbox.directory / "large").write_bytes(content + b"x")
    (sandbox.directory / "logo.png").write_bytes(content)
    page.click("New key…", reply="files/logo")
    page.shows("does not exist", ".summary")
    page.upload(sandbox.directory / "large")
    page.says("the limit is 1,572,864")
    page.upload(sandbox.directory / "logo.png")
    page.shows("Binary value")
    page.save()
    item = node.item("files/logo")
    ensure_equal("the upload", ("image/png", content), (item["content_type"], item["value"]))
    downloads = sandbox.directory / "downloads"
    page.browser.call("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(downloads))
    page.click("Download")
    wait_until("the download", lambda: (downloads / "logo").read_bytes() == content)


def conflicts(sandbox, node, page):
    """a save, create or delete does not overwrite a concurrent write"""
    page.open_key("motto")
    page.type("textarea", "mine")
    node.put("motto", "theirs")
    page.save("Not written: the key has changed")
    page.click("Reload", reply=True)
    page.until("the new value", lambda: page.value() == "theirs")
    page.type("textarea", "mine", replace=True)
    page.shows(f"modified at revision {node.put('motto', 'theirs again')}", ".summary")
    page.save("Not written: the key has changed")
    page.click("Delete…")
    page.click("Delete this")
    page.says("Not deleted: the key has changed")
    ensure_equal("values", ("mine", b"theirs again"), (page.value(), node.item("motto")["value"]))
    page.click("Reload", reply=True)
    page.click("Delete…")
    page.click("Delete this")
    page.says("Deleted")
    ensure_equal("the deleted key", None, node.item("motto"))


def late_response(sandbox, node, page):
    """a late response does not appear under another key"""
    node.put("slow", "slow")
    node.put("fast", "fast")
    page.intercept("*prefix=slow&*values=true", "Response")
    page.go("keys", key="slow")
    late = page.next_paused()
    page.open_key("fast")
    page.call("Fetch.continueRequest", requestId=late["requestId"])
    page.stop_intercepting()
    page.type("textarea", "X")
    page.save()
    values = [node.item(key)["value"] for key in ("slow", "fast")]
    ensure_equal("the values", [b"slow", b"fastX"], values)


def prompts(sandbox, node, page):
    """every way of leaving an edit prompts first"""
    page.open_key("slow")
    page.type("textarea", " edited")
    url = page.run("() => location.href")
    for leave in (
        lambda: page.run("() => document.querySelector('nav a').click()"),
        lambda: page.go("keys", key="fast"),
        lambda: page.run("() => history.back()"),
        lambda: page.press("Escape"),
        lambda: page.run("() => location.reload()"),
    ):
        page.with_dialog(False, leave)
        page.wait("url => location.href === url", url)
        ensure_equal("the edit", "slow edited", page.value())
    page.click("Reload", reply=False)
    # Browsing folders keeps the editor open, so it needs no prompt.
    page.click("text/")
    page.shows("text/", ".breadcrumbs")
    ensure_equal("the edit", "slow edited", page.value())
    page.click("Members", reply=True)
    page.shows("The cluster is healthy.")


def history(sandbox, node, page):
    """the history shows times and bounded diffs, across deletions and back to the compaction"""
    node.put("story", "an earlier key")
    node.call("DELETE", "/v1/kv/story")
    page.open_key("story")
    for shown in "Deleted at revision", " UTC", "- an earlier key":
        page.shows(shown, ".history")
    revisions = [node.put("story", f"title\nline {number}\n") for number in range(12)]
    page.click("Reload")
    page.shows("- line 10\n+ line 11", ".history")
    page.click("Older versions")
    page.shows(f"Created at revision {revisions[0]}", ".history")
    page.shows("Deleted at revision", ".history")

    node.call("POST", "/v1/compact", {"revision": revisions[9]})
    for value in "a\n" * 700_000, "b\n" * 700_000, "x" * 9000 + "old", "x" * 9000 + "new":
        node.put("story", value)
    page.click("Reload")
    page.shows(f"The oldest retained revision is {revisions[9]}", ".history")
    page.run("() => document.querySelectorAll('details').forEach(it => (it.open = true))")
    for shown in "xnew", "Not shown: 1,399,800 more changed lines", "is not retained":
        page.shows(shown, ".history")
    ensure(len(page.text(".history")) < 10_000, "the diffs are not bounded")


def markup(sandbox, node, page):
    """stored markup is shown as text, and the page's policy blocks injected markup"""
    node.put(MARKUP.replace("/", ""), MARKUP, "text/html")
    node.call("PUT", f"/v1/elections/e?session={node.open_session(MARKUP)}", MARKUP)
    page.open_key(MARKUP.replace("/", ""))
    page.shows(MARKUP, ".history")
    page.click("Locks")
    page.shows(f"{MARKUP}: {MARKUP}", ".locks")
    ensure(not page.run("() => window.ran"), "stored markup ran")
    inject = "html => { try { document.body.innerHTML = html } catch ({ name }) { return name } }"
    ensure_equal("assigning markup", "TypeError", page.run(inject, MARKUP))
    foreign = [sent["url"] for sent in page.requests if not sent["url"].startswith(node.url)]
    ensure_equal("requests to other origins", [], foreign)
