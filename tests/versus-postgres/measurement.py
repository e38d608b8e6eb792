"""Runs the load generator, and prints its results."""

import contextlib
import json
import os
import re
import subprocess
import time
from pathlib import Path
from statistics import median

from services import AGE_NAMES, BODY_BYTES, TOPICS, USERS

APPLICATION_ROUTES = ["get", "insert", "page", "transfer", "hot"]
WARM_UP_SECONDS = 0.5
MIB = 1 << 20
# As in src/lists.rs.
WRITTEN_ENTRIES = 2_000

# The heading and the format of each result.
COLUMNS = {
    "rate": ("requests/s", ",.0f"),
    "p99_ms": ("p99 ms", ",.1f"),
    "cpu_us": ("CPU µs/request", ",.0f"),
    "errors": ("errors", ","),
}
HEADINGS = [heading for heading, _ in COLUMNS.values()]


def request(route, posts):
    """Returns the arguments of `bench http`. Any route that is not listed is a path to get."""
    post = f'"slug":"<id>","topic":<{TOPICS}>,"author":<{USERS}>,"body":"{"x" * BODY_BYTES}"'
    return {
        "get": ["GET", f"/{route}/<{posts}>"],
        "page": ["GET", f"/{route}/<{TOPICS}>"],
        "insert": ["POST", "/insert", f"--body={{{post}}}"],
        "transfer": ["POST", f"/transfer/<pair {USERS}>"],
        "zipf": ["POST", f"/transfer/<zipf {USERS}>"],
        "hot": ["POST", "/hot"],
        "hot-add": ["POST", "/hot-add"],
        "age-put": ["PUT", "/age", f'--body={{"name":"written-<{AGE_NAMES}>","age":<100>}}'],
        "age-get": ["GET", f"/age/seed-<{AGE_NAMES}>"],
        "purchase": ["POST", f"/purchase/<{USERS}>", "--idempotency-key=<id><id>"],
        "mark": ["POST", f"/mark/<{WRITTEN_ENTRIES}>"],
        "replace": ["POST", f"/replace/<{WRITTEN_ENTRIES}>"],
    }.get(route.removeprefix("local-"), ["GET", f"/{route}"])


def measure(service, route, seconds, clients=64, during=lambda: None):
    """Returns ok, errors, rate, p50_ms, p99_ms, max_ms, and the servers' cpu_us per request.

    `during` is called under load. With 0 seconds, the load ends when it returns.
    """
    # A single client of a local read must use a follower or a standby.
    addresses = service.addresses[:: -1 if route.startswith("local-") else 1]
    command = [service.bed.programs / "bench", "http", f"--seconds={seconds}", f"--clients={clients}"]
    command += [*request(route, service.posts), *addresses]
    cpu_before = cpu_seconds(service)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as load:
        try:
            during()
            output, _ = load.communicate()
        finally:
            load.kill()
    if load.returncode:
        raise subprocess.CalledProcessError(load.returncode, command)
    # The work of a replica that lags counts too.
    time.sleep(0.2)
    result = json.loads(output)
    result["cpu_us"] = (cpu_seconds(service) - cpu_before) * 1e6 / max(result["ok"], 1)
    service.ok[route] += result["ok"]
    service.errors[route] += result["errors"]
    return result


def measure_in_turns(cases, options):
    """Returns the medians, and the sum of the errors, for each pair of a service and a route.

    The order alternates, so that neither a drift nor leftover background work favours one case.
    """
    rounds = [[] for _ in cases]
    order = list(zip(cases, rounds))
    for case in cases:
        measure(*case, WARM_UP_SECONDS, options.clients)
    for _ in range(options.rounds):
        for case, results in order:
            results.append(measure(*case, options.seconds, options.clients))
        order.reverse()
    return [
        {key: (sum if key == "errors" else median)(it[key] for it in results) for key in COLUMNS}
        for results in rounds
    ]


def seconds_of(action):
    start = time.monotonic()
    action()
    return time.monotonic() - start


def cpu_seconds(service):
    """Returns the CPU time of the servers and their children, including those that have ended."""
    ticks = 0
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            fields = stat.read_text().rpartition(")")[2].split()
            parent, times = int(fields[1]), fields[11:15]
            if int(stat.parent.name) in service.pids or parent in service.pids:
                ticks += sum(map(int, times))
    return ticks / os.sysconf("SC_CLK_TCK")


def process_total(service, file, name):
    """Returns the sum of a field in /proc/PID/FILE over the servers."""
    texts = (Path(f"/proc/{pid}/{file}").read_text() for pid in service.pids)
    return sum(int(re.search(rf"^{name}:\s*(\d+)", text, re.MULTILINE)[1]) for text in texts)


def memory_bytes(service, name):
    return process_total(service, "status", name) * 1024


def cells(result):
    return [format(result[key], style) for key, (_, style) in COLUMNS.items()]


def ratio(result, baseline, key):
    return result[key] / baseline[key] if baseline[key] else float("inf")


def print_header(labels, numbers):
    print()
    print_row(*labels, *numbers)
    print("|" + "---|" * len(labels) + "--:|" * len(numbers), flush=True)


def print_row(*values):
    print("|", " | ".join(map(str, values)), "|", flush=True)
