"""Measures a backfill and the row check: their time, their memory, and what they cost others."""

import json
import os
import subprocess
import time
from dataclasses import replace

from measurement import (
    HEADINGS,
    MIB,
    cells,
    measure,
    measure_in_turns,
    memory_bytes,
    print_header,
    print_row,
    ratio,
)
from services import SEED_POSTS, call, start_hearth, wait_for_route

FLAGS = ["--storage-memory-bytes-max=64GiB"]
POLL_SECONDS = 0.05


def backfill(bed, options):
    services = measure_finished_backfill(bed, options)
    hearth = start_hearth(bed, FLAGS)
    measure_times(hearth, options.rows)
    measure_under_load(hearth, options)
    return [*services, hearth]


def measure_finished_backfill(bed, options):
    plain = start_hearth(bed)
    bed.environment["VERSUS_BACKFILL"] = "a"
    declared = start_hearth(bed)
    del bed.environment["VERSUS_BACKFILL"]
    # The seed posts were written after the start.
    while any(scan["rows_changed"] for scan in changes_within_a_second(declared)):
        pass
    before, after = measure_in_turns([(plain, "insert"), (declared, "insert")], options)
    print_header(["inserts"], [*HEADINGS, "rate ÷ without"])
    print_row("without a backfill", *cells(before), "")
    print_row("with a finished one", *cells(after), f"{ratio(after, before, 'rate'):.2f}")
    return [plain, declared]


def changes_within_a_second(service):
    before = scans(service)
    time.sleep(1)
    return [new for old, new in zip(before, scans(service)) if old != new]


def scans(service):
    """Asks the second node, because the first is the one that is restarted."""
    return call(service.api[1], "/v1/cluster").get("table_scans", [])


def is_scanning(service, is_backfill):
    running = (scan for scan in scans(service) if scan["state"] == "scanning")
    return any(("backfill" in scan) == is_backfill for scan in running)


def deploy(service, **variables):
    """Restarts the first node as another release."""
    start = service.bed.stop(service.pids[0])
    service.bed.environment |= {f"VERSUS_{name.upper()}": it for name, it in variables.items()}
    service.pids[0] = start()


def wait_for_scan(service, is_backfill, is_running):
    while is_scanning(service, is_backfill) != is_running:
        time.sleep(POLL_SECONDS)


def seconds_of(action):
    start = time.monotonic()
    action()
    return time.monotonic() - start


def write_posts(hearth, rows, body_bytes=200):
    """Returns a file for `hearth kv import`, with more posts."""
    file = hearth.bed.directory / "posts.jsonl"
    with open(file, "w") as lines:
        for post in range(SEED_POSTS, SEED_POSTS + rows):
            row = {"slug": f"seed-{post}", "topic": post % 100, "author": 1, "body": "x" * body_bytes}
            text = json.dumps(row, separators=(",", ":"))
            print(json.dumps({"key": f"posts/{post:020}", "text": text}), file=lines)
    hearth.posts += rows
    return file


def run_cli(hearth, *arguments):
    bed = hearth.bed
    command = [bed.programs / "hearth", f"--endpoints={','.join(hearth.api)}", *arguments]
    subprocess.run(command, stdout=subprocess.DEVNULL, stderr=bed.errors, check=True)


def measure_times(hearth, rows):
    file = write_posts(hearth, rows)

    def report(action, seconds):
        memory = (memory_bytes(replace(hearth, pids=[pid]), "RssAnon") for pid in hearth.pids)
        print_row(action, f"{seconds:.1f}", ", ".join(f"{it // MIB:,}" for it in memory))
        os.sync()

    def report_scan(action, is_backfill, **variables):
        deploy(hearth, **variables)
        wait_for_scan(hearth, is_backfill, is_running=True)
        report(action, seconds_of(lambda: wait_for_scan(hearth, is_backfill, is_running=False)))
        wait_for_route(hearth.addresses, "/empty")

    print_header([f"{hearth.posts:,} rows"], ["seconds", "anonymous RSS of each node, MiB"])
    report(f"import of {rows:,}", seconds_of(lambda: run_cli(hearth, "kv", "import", file)))
    report("export", seconds_of(lambda: run_cli(hearth, "kv", "export", "posts/")))
    report_scan("row check", is_backfill=False, version="1")
    report_scan("backfill", is_backfill=True, backfill="a")
    report_scan("its pass at a restart", is_backfill=True)


def measure_under_load(hearth, options):
    """Loads the two nodes that keep serving while the first is deployed."""
    serving = replace(hearth, addresses=hearth.addresses[1:], pids=hearth.pids[1:])
    routes = ["get", "transfer"]
    before = measure_in_turns([(serving, route) for route in routes], options)
    print_header(["route", "during"], [*HEADINGS, "p99 ÷ before"])

    def report(route, action, result):
        baseline = before[routes.index(route)]
        print_row(route, action, *cells(result), f"{ratio(result, baseline, 'p99_ms'):.2f}")

    for route, result in zip(routes, before):
        report(route, "nothing", result)
    for route in routes:
        deploy(hearth, version=route)
        wait_for_scan(hearth, is_backfill=False, is_running=True)
        until_passed = lambda: wait_for_scan(hearth, is_backfill=False, is_running=False)
        report(route, "the row check", measure(serving, route, 0, options.clients, until_passed))
        wait_for_route(hearth.addresses, "/empty")

    deploy(hearth, backfill="b")
    wait_for_scan(hearth, is_backfill=True, is_running=True)
    for route in routes:
        changed = scans(hearth)[0]["rows_changed"]
        start = time.monotonic()
        [result] = measure_in_turns([(serving, route)], options)
        [scan, *_] = scans(hearth)
        rate = (scan["rows_changed"] - changed) / (time.monotonic() - start)
        action = f"a backfill of {rate:,.0f} rows/s"
        report(route, action if scan["state"] == "scanning" else "a part of a backfill", result)
    hearth.addresses = serving.addresses
