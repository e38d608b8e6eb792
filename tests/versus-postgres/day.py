"""Sends a day's purchases to a node with the limits of 1 GiB, and then uses their history."""

import re
import subprocess
import sys
import time

from endurance import disk_bytes
from measurement import MIB, measure, memory_bytes, print_header, print_row
from services import Service, call, wait_for_route
from testbed import wait_until

PURCHASES = 20 * 24 * 60 * 60
# The defaults for 1 GiB of memory and 50 GiB of disk. At a hundred times the rate, the shorter window
# keeps about as many `Once` results as an hour does at 20 a second.
FLAGS = [
    "--storage-memory-bytes-max=298MiB",
    "--storage-cache-bytes=64MiB",
    "--idempotency-bytes-max=64MiB",
    "--history-bytes-max=12GiB",
    "--idempotency-once-window=15s",
    "--idempotency-window=15s",
]


def day(bed, options):
    bed.environment["VERSUS_WORKER"] = "1"
    addresses = bed.addresses(1)
    pids, api = bed.start_nodes("on-hearth-mimalloc", [[f"--app-listen={addresses[0]}", *FLAGS]])
    wait_for_route(addresses, "/empty")
    hearth = Service(bed, "Hearth", addresses, pids, api)

    def command(line):
        started = time.monotonic()
        arguments = [bed.programs / "hearth", f"--endpoints={api[0]}", *line.split()]
        output = subprocess.check_output(arguments, cwd=bed.directory, env=bed.environment, text=True)
        print_row(f"`hearth {line}`", f"{time.monotonic() - started:.2f}")
        return output

    good = call(api[0], "/v1/kv/prices/tea", "PUT", "good")["revision"]
    bad = call(api[0], "/v1/kv/prices/tea", "PUT", "bad")["revision"]
    print_header(["purchases"], ["anonymous MiB", "history MiB", "disk MiB", "oldest revision"])
    while hearth.ok["purchase"] < PURCHASES:
        measure(hearth, "purchase", 30, options.clients)
        wait_until("the jobs", lambda: len(set(call(addresses[0], "/totals/purchases"))) == 1, 300)
        metrics = call(api[0], "/metrics")
        history = float(re.search(r"^hearth_history_bytes\S* (\S+)", metrics, re.MULTILINE)[1])
        sizes = [memory_bytes(hearth, "RssAnon"), history, disk_bytes(bed)]
        oldest = call(api[0], "/v1/history?prefix=prices/")["oldest_revision"]
        print_row(f"{hearth.ok['purchase']:,}", *(f"{size / MIB:,.0f}" for size in sizes), oldest)

    print()
    print_header(["command"], ["seconds"])
    command("kv changes --since 1d --summary")
    command("kv history prices/tea")
    command(f"kv list --revision {good + 1000} --count")
    command(f"kv revert prices/ --to {good} --until {bad} --yes")
    if command("kv get prices/tea") != '"good"':
        sys.exit("the first mistake of the day was not undone")
    return [hearth]
