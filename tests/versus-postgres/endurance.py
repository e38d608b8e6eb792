"""Measures whether Hearth's rate, memory and disk usage level off under a steady load."""

import contextlib
import os
import re

from measurement import HEADINGS, MIB, cells, measure, memory_bytes, print_header, print_row, ratio
from services import INSTANCES, call, start_hearth
from testbed import wait_until

FLAGS = [
    "--history-retention=2m",
    "--idempotency-window=2m",
    "--idempotency-once-window=2m",
    "--idempotency-bytes-max=2GiB",
]


def endurance(bed, options):
    bed.environment["VERSUS_WORKER"] = "1"
    program = "on-hearth" if options.system_allocator else "on-hearth-mimalloc"
    hearth = start_hearth(bed, FLAGS, program)
    print("Memory and disk are the means of the nodes.")
    print_header(["minute"], [*HEADINGS, "waiting jobs", "anonymous MiB", "RSS MiB", "disk MiB"])
    results = []
    for minute in range(1, options.minutes + 1):
        results.append(measure(hearth, "purchase", 60, options.clients))
        sizes = [memory_bytes(hearth, "RssAnon"), memory_bytes(hearth, "VmRSS"), disk_bytes(bed)]
        sizes = [f"{size // INSTANCES // MIB:,}" for size in sizes]
        print_row(minute, *cells(results[-1]), f"{waiting_jobs(hearth):,}", *sizes)
    print(f"\nRate of the last minute ÷ the first: {ratio(results[-1], results[0], 'rate'):.2f}")

    def is_drained():
        purchased, confirmed = call(hearth.addresses[0], "/totals/purchases")
        return confirmed >= purchased

    wait_until("the remaining jobs", is_drained, 60 * options.minutes)
    return [hearth]


def waiting_jobs(hearth):
    metrics = call(hearth.api[0], "/metrics")
    return int(float(re.search(r"^hearth_queue_waiting_jobs\S* (\S+)", metrics, re.MULTILINE)[1]))


def disk_bytes(bed):
    blocks = 0
    for data_directory in bed.directory.glob("data-*"):
        for directory, _, files in os.walk(data_directory):
            for file in files:
                # The nodes delete files meanwhile.
                with contextlib.suppress(FileNotFoundError):
                    blocks += os.stat(f"{directory}/{file}").st_blocks
    return blocks * 512
