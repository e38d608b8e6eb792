"""Runs the scenarios in one Chromium. Each starts its own nodes, and prints a line per check."""

import argparse
import pathlib
import signal
import sys

from etcd_scenarios.sandbox import Sandbox

from . import browsing, editing, inspecting, monitoring, origins, outcomes, screenshots, service, tables
from .chromium import Browser

SCENARIOS = {
    "origins": origins, "editing": editing, "outcomes": outcomes, "browsing": browsing,
    "inspecting": inspecting, "tables": tables, "monitoring": monitoring, "service": service,
}

parser = argparse.ArgumentParser(prog=".ci/checks/browser", description=__doc__)
parser.add_argument("names", nargs="*", metavar="SCENARIO", help=", ".join(SCENARIOS))
parser.add_argument(
    "--screenshots", type=pathlib.Path, metavar="DIR",
    help="save a screenshot of every screen of the console to DIR instead",
)
options = parser.parse_args()
if unknown := set(options.names) - set(SCENARIOS):
    parser.error(f"unknown scenario {unknown.pop()}; choose from {', '.join(SCENARIOS)}")

signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
with Sandbox("browser", options) as sandbox:
    browser = Browser(sandbox)
    if options.screenshots:
        options.screenshots.mkdir(parents=True, exist_ok=True)
        screenshots.save(sandbox, browser, options.screenshots)
    else:
        for name in options.names or SCENARIOS:
            SCENARIOS[name].check(sandbox, browser)
            browser.close_pages()
