"""Compares Hearth with PostgreSQL from one client to many, and across a network."""

import argparse

import services
from chart import write_chart
from measurement import measure_in_turns, print_header, print_row, ratio
from testbed import find_postgres

# The label, the number of clients, and the round trip between machines in milliseconds.
CONDITIONS = [
    ("1 client", 1, 0),
    ("6 clients", 6, 0),
    ("64 clients", 64, 0),
    ("6 clients, 1 ms apart", 6, 1),
]
# The label, the route on Hearth, and the route on PostgreSQL.
ROWS = [
    ("Get by ID", "get", "get"),
    ("Page with a join", "page", "page"),
    ("Indexed insert", "insert", "insert"),
    ("Transfer", "transfer", "transfer"),
    ("Transfer, popular accounts", "zipf", "zipf"),
    ("Local get ÷ primary", "local-get", "get"),
    ("Local page ÷ primary", "local-page", "page"),
    ("Local get ÷ standby", "local-get", "local-get"),
    ("Local page ÷ standby", "local-page", "local-page"),
]
# The routes of a group are measured in turns, because the rows compare them.
GROUPS = [["get", "local-get"], ["page", "local-page"], ["insert"], ["transfer"], ["zipf"]]


def latency(bed, options):
    programs = options.postgres or find_postgres()
    pairs = {}
    ratios = {}
    print("Each pair is Hearth; PostgreSQL.")
    print_header(["condition", "route"], ["ratio", "requests/s", "p99 ms", "CPU µs/request"])
    for condition, clients, round_trip_ms in CONDITIONS:
        if round_trip_ms not in pairs:
            pairs[round_trip_ms] = start_pair(bed, programs, round_trip_ms)
        load = argparse.Namespace(**vars(options) | {"clients": clients})
        results = measure_pair(pairs[round_trip_ms], load)
        for label, hearth_route, postgres_route in ROWS:
            sides = results[hearth_route][0], results[postgres_route][1]
            ratios[label, condition] = ratio(*sides, "rate")
            columns = [("rate", ",.0f"), ("p99_ms", ".1f"), ("cpu_us", ",.0f")]
            cells = ["; ".join(format(it[key], style) for it in sides) for key, style in columns]
            print_row(condition, label, f"{ratios[label, condition]:.2f}", *cells)
    if options.chart:
        write_chart(options.chart, [row[0] for row in ROWS], [it[0] for it in CONDITIONS], ratios)
    return [service for pair in pairs.values() for service in pair]


def start_pair(bed, programs, round_trip_ms):
    postgres = services.Postgres(bed, programs, round_trip_ms=round_trip_ms)
    [on_postgres] = services.start_on_postgres(postgres)
    return services.start_hearth(bed, round_trip_ms=round_trip_ms), on_postgres


def measure_pair(pair, options):
    """Returns the results of both services, by route."""
    results = {}
    for routes in GROUPS:
        measured = measure_in_turns([(side, route) for route in routes for side in pair], options)
        results.update(zip(routes, zip(measured[::2], measured[1::2])))
    return results
