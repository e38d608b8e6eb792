"""The search box of examples/link-shortener, and the list page of examples/feed-reader.
.ci/checks/library runs this, because it has the programs."""

import argparse
import base64
import os
import pathlib
import signal
import sys
import urllib.parse
import urllib.request

from etcd_scenarios.sandbox import Sandbox, wait_until

from .chromium import Browser, Page

LINKS = [
    ("The Raft Consensus Algorithm", "https://raft.github.io/"),
    ("Consensus: Bridging Theory and Practice", "https://example.com/raft/dissertation.pdf"),
    ("openraft: advanced Raft with consistent reads", "https://docs.rs/openraft"),
    ("<b>Café</b> & rafting", "https://example.com/rivers"),
]
MARKS = "marks => [...document.querySelectorAll('mark')].map(it => it.innerText).join() === marks"


def start(sandbox, example, port):
    """Starts three nodes, and returns the URLs of the application on two of them."""
    program = pathlib.Path(os.environ["EXAMPLES"]) / example
    ports = f"--base-port={port + 80}", f"--peer-base-port={port - 920}"
    dev = sandbox.start(example, program, "dev", f"--data-dir={example}", *ports)
    # Unlike SIGKILL, this waits until the nodes have stopped.
    sandbox.callback(lambda: (dev.terminate(), dev.wait()))
    wait_until("three nodes", lambda: "nodes are ready" in sandbox.log(example))
    return [f"http://127.0.0.1:{port + node}" for node in (0, 1)]


def search_box(sandbox, browser):
    urls = start(sandbox, "link-shortener", 18400)
    for name, (title, url) in enumerate(LINKS):
        form = urllib.parse.urlencode({"name": name, "title": title, "url": url}).encode()
        urllib.request.urlopen(f"{urls[0]}/links", form, timeout=30).close()
    page = Page(browser)
    page.load(urls[1])
    page.type("#search", "CAFE raf")
    page.wait(MARKS, "Café,rafting")
    page.shows("<b>Café</b> & rafting", "#results")
    page.type("#search", "x")
    page.shows("No link matches", "#message")
    page.type("#search", "a-" * 101, replace=True)
    page.shows("the limit is 100", "#message")
    page.type("#search", "raft cons", replace=True)
    page.wait("() => document.querySelectorAll('li').length === 3")
    sandbox.passed("a search box highlights the links of another node as one types")


def list_page(sandbox, browser, screenshot):
    page = Page(browser)
    page.load(start(sandbox, "feed-reader", 18410)[1])
    page.shows("1 to 10 of 56", "#message")
    page.click("Next")
    page.shows("11 to 20 of 56", "#message")
    page.type("[name=text]", "selecting")
    page.shows("1 to 7 of 7", "#message")
    page.shows("Testing the <select> element", "tbody")
    page.type("[name=text]", "compiled", replace=True)
    page.choose("[name=read]", "false")
    page.shows("1 to 10 of 14", "#message")
    page.click("Title")
    page.shows("Debugging a compiler", "tbody tr")
    page.click("Title")
    page.shows("Testing two compilers", "tbody tr")
    if screenshot:
        page.resize(1000, 640)
        screenshot.write_bytes(base64.b64decode(page.call("Page.captureScreenshot")["data"]))
    page.choose("[name=starred]", "true")
    page.shows("1 to 2 of 2", "#message")
    page.click("★")
    page.shows("1 to 1 of 1", "#message")
    sandbox.passed("a list page searches, filters, sorts and counts, and shows a write at once")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--screenshot", type=pathlib.Path, help="also save a picture")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with Sandbox("search-box", options) as sandbox:
        os.environ["no_proxy"] += ",127.0.0.1"
        browser = Browser(sandbox)
        search_box(sandbox, browser)
        list_page(sandbox, browser, options.screenshot)
        browser.close_pages()


if __name__ == "__main__":
    main()
