"""Counts the work of a request on Hearth, which depends less on the machine than its time does."""

import contextlib
import re
import sys
from pathlib import Path

from measurement import WARM_UP_SECONDS, measure, print_header, print_row
from services import start_hearth

ROUTES = ["empty", "get", "local-get", "page", "local-page", "insert", "transfer"]


def counts(bed, options):
    counter = bed.directory / "allocations"
    counter.write_bytes(bytes(8))
    bed.preload("count_allocations", f'COUNTER="{counter}"')
    hearth = start_hearth(bed)

    def totals():
        return int.from_bytes(counter.read_bytes(), sys.byteorder), context_switches(hearth)

    print("The counts are per request, and summed over the three nodes.")
    print_header(["route"], ["clients", "allocations", "context switches"])
    for route in ROUTES:
        for clients in (1, options.clients):
            measure(hearth, route, WARM_UP_SECONDS, clients)
            before = totals()
            requests = measure(hearth, route, options.seconds, clients)["ok"]
            allocations, switches = [(new - old) / requests for old, new in zip(before, totals())]
            print_row(route, clients, f"{allocations:.0f}", f"{switches:.1f}")
    return [hearth]


def context_switches(service):
    """Returns the voluntary and involuntary switches of the threads that are still running."""
    total = 0
    for pid in service.pids:
        for status in Path(f"/proc/{pid}/task").glob("*/status"):
            with contextlib.suppress(OSError):
                total += sum(map(int, re.findall(r"ctxt_switches:\s*(\d+)", status.read_text())))
    return total
