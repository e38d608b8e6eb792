"""Measures a GROUP BY of `hearth sql` beside an export of its rows, and what it costs others."""

import os
from statistics import median

from backfill import FLAGS, run_cli, seconds_of, write_posts
from measurement import HEADINGS, cells, measure, measure_in_turns, print_header, print_row, ratio
from services import start_hearth

# A row then has about 300 bytes.
BODY_BYTES = 245
COMMANDS = {
    "kv export": ["kv", "export", "posts/"],
    "sql": ["sql", "SELECT topic, count(*), max(slug) FROM posts GROUP BY topic"],
    "table export": ["table", "export", "posts"],
}


def query(bed, options):
    hearth = start_hearth(bed, FLAGS)
    run_cli(hearth, "kv", "import", write_posts(hearth, options.rows, BODY_BYTES))
    os.sync()

    times = {name: [] for name in COMMANDS}
    for _ in range(options.rounds):
        for name, arguments in COMMANDS.items():
            times[name].append(seconds_of(lambda: run_cli(hearth, *arguments)))
    print_header([f"{hearth.posts:,} rows"], ["seconds", "÷ kv export"])
    for name, seconds in times.items():
        print_row(name, f"{median(seconds):.1f}", f"{median(seconds) / median(times['kv export']):.2f}")

    print_header(["route", "during"], [*HEADINGS, "p99 ÷ before"])
    for route in "get", "transfer":
        [before] = measure_in_turns([(hearth, route)], options)
        during = measure(hearth, route, 0, options.clients, lambda: run_cli(hearth, *COMMANDS["sql"]))
        print_row(route, "nothing", *cells(before), "")
        print_row(route, "sql", *cells(during), f"{ratio(during, before, 'p99_ms'):.2f}")
    return [hearth]
