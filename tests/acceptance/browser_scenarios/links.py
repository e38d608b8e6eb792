"""The search box of examples/link-shortener. .ci/checks/library runs this, because it has the program."""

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

URLS = [f"http://127.0.0.1:{port}" for port in (18400, 18401)]
PORTS = "--base-port=18480", "--peer-base-port=17480"
LINKS = [
    ("The Raft Consensus Algorithm", "https://raft.github.io/"),
    ("Consensus: Bridging Theory and Practice", "https://example.com/raft/dissertation.pdf"),
    ("openraft: advanced Raft with consistent reads", "https://docs.rs/openraft"),
    ("<b>Café</b> & rafting", "https://example.com/rivers"),
]
MARKS = "marks => [...document.querySelectorAll('mark')].map(it => it.innerText).join() === marks"


def check(sandbox, browser, screenshot):
    program = pathlib.Path(os.environ["EXAMPLES"]) / "link-shortener"
    dev = sandbox.start("dev", program, "dev", *PORTS)
    # Unlike SIGKILL, this waits until the nodes have stopped.
    sandbox.callback(lambda: (dev.terminate(), dev.wait()))
    wait_until("three nodes", lambda: "nodes are ready" in sandbox.log("dev"))
    for name, (title, url) in enumerate(LINKS):
        form = urllib.parse.urlencode({"name": name, "title": title, "url": url}).encode()
        urllib.request.urlopen(f"{URLS[0]}/links", form, timeout=30).close()
    page = Page(browser)
    page.load(URLS[1])
    page.type("#search", "CAFE raf")
    page.wait(MARKS, "Café,rafting")
    page.shows("<b>Café</b> & rafting", "#results")
    page.type("#search", "x")
    page.shows("No link matches", "#message")
    page.type("#search", "a-" * 17, replace=True)
    page.shows("the limit is 16", "#message")
    page.type("#search", "raft cons", replace=True)
    page.wait("() => document.querySelectorAll('li').length === 3")
    if screenshot:
        page.resize(680, 420)
        screenshot.write_bytes(base64.b64decode(page.call("Page.captureScreenshot")["data"]))
    sandbox.passed("a search box highlights the links of another node as one types")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--screenshot", type=pathlib.Path, help="also save a picture")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with Sandbox("search-box", options) as sandbox:
        os.environ["no_proxy"] += ",127.0.0.1"
        browser = Browser(sandbox)
        check(sandbox, browser, options.screenshot)
        browser.close_pages()


if __name__ == "__main__":
    main()
