"""The page of examples/tickets, in one window for each node, while `dev` kills the leaders.
.ci/checks/library runs this, because it has the program."""

import argparse
import base64
import functools
import json
import os
import pathlib
import signal
import sys
import time
import urllib.request

from etcd_scenarios.sandbox import Sandbox, ensure, run, wait_until

from .chromium import Browser, Page

# `dev` always listens on 127.0.0.1. Its other ports follow from these.
URLS = [f"http://127.0.0.1:{port}" for port in (18200, 18201, 18202)]
PORTS = "--base-port=18280", "--peer-base-port=17280"
# Also notes whether the page has lost its connection.
OBSERVE = """() => {
  const connection = document.getElementById('connection');
  if (!connection) return false;
  const note = () => { window.hasReconnected ||= connection.textContent === 'Reconnecting…' };
  new MutationObserver(note).observe(connection, { childList: true });
  return true;
}"""


def open_windows(sandbox, browser, *flags):
    program = pathlib.Path(os.environ["EXAMPLES"]) / "tickets"
    dev = sandbox.start("dev", program, "dev", *PORTS, *flags)
    # Unlike SIGKILL, this waits until the nodes have stopped.
    sandbox.callback(lambda: (dev.terminate(), dev.wait()))
    pages = [Page(browser) for _ in URLS]
    wait_until("three nodes", lambda: f"{URLS[0]} in a browser" in sandbox.log("dev"))
    for page, url in zip(pages, URLS):
        wait_until(url, lambda: page.load(url) or page.run(OBSERVE))
        page.shows("Live on", "#connection")
    return pages


def announce(page, **show):
    """Changes the show, and waits until `page` has its number of seats."""
    request = urllib.request.Request(
        f"{URLS[0]}/shows/opera", json.dumps(show).encode(), {"Content-Type": "application/json"},
        method="PUT",
    )
    wait_until("the change", lambda: urllib.request.urlopen(request, timeout=10).read() == b"")
    page.wait("count => document.querySelectorAll('#seats button').length === count", show["seats"])


def sees(page, seat, state):
    page.wait("query => !!document.querySelector(query)", f"[aria-label='Seat {seat}, {state}']")


def hold(page, *seats):
    for seat in seats:
        page.click(str(seat))
        sees(page, seat, "held for you")


def check(sandbox, browser):
    pages = ann, bob, eve = open_windows(sandbox, browser, "--kill-leader-every=3s")
    sees(ann, 60, "free")
    announce(ann, seats=48, hold_seconds=600)
    ann.press("Tab")
    ann.press("ArrowDown")
    ann.press("Enter")
    sees(ann, 13, "held for you")
    hold(bob, 14, 15)
    sees(eve, 13, "held")
    sees(eve, 15, "held")
    bob.click("15")
    sees(eve, 15, "free")
    sandbox.passed("a seat that is held or released changes in the other windows")

    wait_until("a kill", lambda: any(it.run("() => window.hasReconnected") for it in pages))
    ensure("killed the leader" in sandbox.log("dev"), "a page lost its connection without a kill")
    ann.click("Buy 1 seat")
    ann.shows("You bought seat 13")
    for page, state in zip(pages, ["your ticket", "sold", "sold"]):
        sees(page, 13, state)
        page.shows("Live on", "#connection")
    sees(bob, 14, "held for you")
    sandbox.passed("the leader's window reconnects, and every window sees a purchase")

    eve.close()
    eve = Page(browser)
    eve.intercept("*/map", "Request")
    wait_until("a new window", lambda: eve.load(URLS[2]) or eve.run(OBSERVE))
    eve.call("Fetch.fulfillRequest", requestId=eve.next_paused()["requestId"], responseCode=503)
    eve.shows("Reconnecting", "#connection")
    eve.stop_intercepting()
    sees(eve, 13, "sold")
    sandbox.passed("a page recovers from a 503")

    announce(eve, seats=36, hold_seconds=1)
    eve.click("20")
    eve.shows("seat 20", "#message")
    # A map with this change is newer than the hold, which a slow machine may never show.
    announce(bob, seats=24, hold_seconds=600)
    sees(bob, 20, "free")
    sandbox.passed("a hold expires in another window")


def check_silent_node(sandbox, browser):
    """A node falls silent, as after a power loss. Its connections stay open."""
    ann, bob, _ = open_windows(sandbox, browser)
    node = ["-f", "--", f"app-listen[= ]{URLS[0].removeprefix('http://')}"]
    run("pkill", "-STOP", *node)
    try:
        hold(bob, 7)
        ann.shows("Reconnecting", "#connection")
    finally:
        run("pkill", "-CONT", *node)
    sees(ann, 7, "held")
    ann.shows("Live on", "#connection")
    sandbox.passed("a page reports that its node is silent, and catches up afterwards")


def save_screenshot(sandbox, browser, path):
    ann, bob, eve = open_windows(sandbox, browser)
    for page, seats in (eve, (5, 6, 7, 8)), (bob, (16, 17)), (ann, (30, 31)):
        hold(page, *seats)
        page.click(f"Buy {len(seats)} seats")
        page.shows("You bought")
    joe = browser.open(URLS[1])
    for page, seats in (bob, (21, 22)), (joe, (38, 39, 40)), (ann, (32, 33)):
        time.sleep(4)
        hold(page, *seats)
    time.sleep(4)
    ann.resize(640, 536)
    path.write_bytes(base64.b64decode(ann.call("Page.captureScreenshot")["data"]))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--screenshot", type=pathlib.Path, help="save a picture instead")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    scenarios = [check, check_silent_node]
    if options.screenshot:
        scenarios = [functools.partial(save_screenshot, path=options.screenshot)]
    for scenario in scenarios:
        with Sandbox("seat-map", options) as sandbox:
            os.environ["no_proxy"] += ",127.0.0.1"
            browser = Browser(sandbox)
            scenario(sandbox, browser)
            browser.close_pages()


if __name__ == "__main__":
    main()
