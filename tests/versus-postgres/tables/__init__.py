"""Times whole-table work through each interface, and measures what it costs other requests."""

import sys
from argparse import Namespace
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import closing
from functools import partial
from statistics import median
from typing import NamedTuple

from measurement import print_header, print_row
from services import Postgres, Service
from testbed import Testbed, find_postgres

from tables.dataset import Dataset
from tables.meters import Figures, stopwatch, under_load
from tables.on_hearth import HearthTable
from tables.on_postgres import PostgresTable


class Operation(NamedTuple):
    interface: str
    label: str
    # Whether a run without --operations measures it on the baseline, and beside requests.
    is_core: bool = False


# Each is a method of `HearthTable` and, if it has a counterpart, of `PostgresTable`. They run in this
# order, in which most leave the table as the next one needs it.
OPERATIONS = {
    "nothing": Operation("Node", "No other work"),
    "import-json": Operation("CLI", "`table import` of JSON lines", is_core=True),
    "export": Operation("CLI", "`table export`", is_core=True),
    "sql": Operation("CLI", "`sql` with `GROUP BY`", is_core=True),
    "find": Operation("CLI", "`table find`, 1 % of the rows"),
    "kv-export": Operation("CLI", "`kv export`"),
    "changes": Operation("CLI", "`kv changes --summary`"),
    "verify": Operation("CLI", "`cluster verify`"),
    "backup": Operation("CLI", "`backup save`"),
    "restore": Operation("CLI", "`backup restore`"),
    "stream": Operation("Library", "`stream`"),
    "http-list": Operation("HTTP", "List all rows"),
    "python-list": Operation("Python", "`list`"),
    "python-put": Operation("Python", "One `put` for 150 rows"),
    "jobs": Operation("Library", "One job for 30 rows"),
    "index": Operation("HTTP", "Build an index", is_core=True),
    "index-drop": Operation("HTTP", "Drop an index", is_core=True),
    "eight-indexes": Operation("HTTP", "Build eight indexes"),
    "for-each": Operation("Library", "`for_each`", is_core=True),
    "paged-delete": Operation("CLI", "`kv delete --paged`", is_core=True),
    "past-export": Operation("CLI", "`kv export` of the deleted rows"),
    "revert": Operation("CLI", "`kv revert` of that delete", is_core=True),
    "restart": Operation("Node", "Start a follower"),
    "backfill": Operation("Library", "Backfill", is_core=True),
    "drop": Operation("CLI", "`table drop`", is_core=True),
    "import-csv": Operation("CLI", "`table import` of CSV"),
    "delete": Operation("Library", "`delete`"),
    "insert": Operation("Library", "Inserts, 1,000 per transaction"),
    "http-insert": Operation("HTTP", "Puts, 1,000 per transaction"),
    "add-member": Operation("Node", "Add a member"),
}
CORE = [name for name, operation in OPERATIONS.items() if operation.is_core]
# A cost is flagged if it grows by this much more than the rows do.
GROWTH_MAX = 1.3
# The kernel counts CPU time in steps of 10 ms, so less than this gives no ratio.
CPU_SECONDS_MIN = 0.1

Table = HearthTable | PostgresTable
# The medians of each operation.
Results = dict[str, Figures]


def tables(bed: Testbed, options: Namespace) -> list[Service]:
    names = options.operations or [name for name in OPERATIONS if name != "nothing"]
    postgres = None
    if not options.no_postgres:
        postgres = Postgres(bed, options.postgres or find_postgres(), 0 if options.no_standbys else 2)
    for shape in options.shapes:
        smaller = None
        for rows in sorted(options.rows or [30_000, 300_000]):
            data = Dataset(bed.directory, shape, rows)
            on_hearth = partial(HearthTable, bed, data=data, meter=stopwatch)
            systems = {"Hearth": (partial(on_hearth, bed.programs), names)}
            if postgres:
                systems["PostgreSQL"] = partial(PostgresTable, postgres, data), names
            if options.baseline and rows == max(options.rows or [300_000]):
                systems["baseline"] = partial(on_hearth, options.baseline), options.operations or CORE
            results = run_in_turns(systems, options.rounds)
            print_times(data, results, smaller)
            smaller = rows, results["Hearth"]
    return []


def beside(bed: Testbed, options: Namespace) -> list[Service]:
    names = options.operations or ["nothing", *CORE]
    builds = {"Hearth": bed.programs} | ({"baseline": options.baseline} if options.baseline else {})
    for shape in options.shapes:
        for rows in options.rows or [30_000]:
            data = Dataset(bed.directory, shape, rows)
            for route in "get", "transfer":
                meter = under_load(route, options.clients, options.seconds)
                systems = {system: (partial(HearthTable, bed, programs, data, meter), names)
                           for system, programs in builds.items()}
                print_latencies(data, route, run_in_turns(systems, options.rounds))
    return []


def run_in_turns(
    systems: dict[str, tuple[Callable[[], Table], Iterable[str]]], rounds: int
) -> dict[str, Results]:
    """Runs the named operations on a new table of each system, in each round."""
    samples: dict[str, dict[str, list[Figures]]] = {system: defaultdict(list) for system in systems}
    for _ in range(rounds):
        for system, (open_table, names) in systems.items():
            with closing(open_table()) as table:
                for name in filter(list(names).__contains__, OPERATIONS):
                    if operation := getattr(table, name.replace("-", "_"), None):
                        table.figures = {}
                        operation()
                        samples[system][name].append(table.figures)
                        print_progress(system, name, table.figures)
    return {
        system: {name: {key: median(it[key] for it in runs) for key in runs[0]}
                 for name, runs in operations.items()}
        for system, operations in samples.items()
    }


def print_progress(system: str, name: str, figures: Figures) -> None:
    text = ", ".join(f"{key} {value:.2f}" for key, value in figures.items())
    print(f"{system}, {name}: {text}", file=sys.stderr, flush=True)


def print_times(
    data: Dataset, results: dict[str, Results], smaller: tuple[int, Results] | None
) -> None:
    row_bytes = data.json.stat().st_size // data.rows
    print_header(
        [f"{data.rows:,} {data.shape} rows of {row_bytes} bytes", "Interface"],
        ["Seconds", "PostgreSQL", "Ratio", "CPU ratio", "Baseline", "Speed-up", "Growth"],
    )
    for name, own in results["Hearth"].items():
        cells = [f"{own['seconds']:.2f}", "", "", "", "", "", ""]
        if other := results.get("PostgreSQL", {}).get(name):
            cells[1:3] = f"{other['seconds']:.2f}", f"{own['seconds'] / other['seconds']:.1f}"
            if other["cpu_seconds"] >= CPU_SECONDS_MIN:
                cells[3] = f"{own['cpu_seconds'] / other['cpu_seconds']:.1f}"
        if old := results.get("baseline", {}).get(name):
            cells[4:6] = f"{old['seconds']:.2f}", f"{old['seconds'] / own['seconds']:.1f}"
        if smaller:
            rows, before = smaller[0], smaller[1][name]
            growth = max(own["seconds"] / before["seconds"],
                         own["cpu_seconds"] / max(before["cpu_seconds"], CPU_SECONDS_MIN))
            is_flagged = growth > GROWTH_MAX * data.rows / rows
            cells[6] = f"**{growth:.1f}**" if is_flagged else f"{growth:.1f}"
        print_row(OPERATIONS[name].label, OPERATIONS[name].interface, *cells)


def print_latencies(data: Dataset, route: str, results: dict[str, Results]) -> None:
    print_header(
        [f"`{route}` beside work on {data.rows:,} {data.shape} rows"],
        ["Per second", "Longest, ms", "p99, ms", "Baseline's rate", "Its p99", "p99 ÷ baseline"],
    )
    for name, own in results["Hearth"].items():
        cells = [f"{own['rate']:,.0f}", f"{own['max_ms']:.0f}", f"{own['p99_ms']:.1f}", "", "", ""]
        if old := results.get("baseline", {}).get(name):
            ratio = own["p99_ms"] / old["p99_ms"]
            cells[3:] = f"{old['rate']:,.0f}", f"{old['p99_ms']:.1f}", f"{ratio:.2f}"
        print_row(OPERATIONS[name].label, *cells)
