"""Compares Hearth with PostgreSQL, and /cpu with an empty route."""

import math
import os
from pathlib import Path

import services
from measurement import (
    APPLICATION_ROUTES,
    HEADINGS,
    WARM_UP_SECONDS,
    cells,
    measure,
    measure_in_turns,
    print_header,
    print_row,
    ratio,
)
from testbed import find_postgres

AGE_ROUTES = ["age-put", "age-get"]
POOL_TRIAL_SECONDS = 1.5


def compare(bed, options):
    if options.flush_ms:
        bed.preload("slow_flush", f"FLUSH_US={round(options.flush_ms * 1000)}")
    standbys = 0 if options.no_standbys else 2
    connections = services.INSTANCES * sum(options.pool) + 10
    postgres = services.Postgres(bed, options.postgres or find_postgres(), standbys, connections)
    pools = services.start_on_postgres(postgres, options.pool)
    application, ages = [], []
    if set(options.routes) - set(AGE_ROUTES):
        application.append(services.start_hearth(bed))
        if options.floor:
            application.append(services.start_in_memory(bed))
    if set(options.routes) & set(AGE_ROUTES):
        ages.append(services.start_hearthd(bed))
        services.seed_ages(ages[0])
        services.seed_ages(pools[0])
        postgres.query("vacuum analyze age")
    started = [pools[0], *application, *ages]
    if options.flush_ms:
        require_delayed_flushes(started)
    # Otherwise, the kernel writes the new files back during a measurement.
    os.sync()

    print(f"PostgreSQL {postgres.query('show server_version')} with {standbys} standbys.", end=" ")
    print(f"Flushes are delayed by {options.flush_ms:g} ms.")
    print_header(["route", "service"], ["rate ÷ PostgreSQL", *HEADINGS])
    ratios = {}
    for route in options.routes:
        sides = [*(ages if route in AGE_ROUTES else application), best_pool(pools, route, options)]
        results = measure_in_turns([(side, route) for side in sides], options)
        for side, result in zip(sides, results):
            print_row(route, side.name, f"{ratio(result, results[-1], 'rate'):.2f}", *cells(result))
        ratios[route] = ratio(results[0], results[-1], "rate")
    if set(APPLICATION_ROUTES) <= set(ratios):
        mean = math.prod(map(ratios.get, APPLICATION_ROUTES)) ** (1 / len(APPLICATION_ROUTES))
        print(f"\nGeometric mean of {', '.join(APPLICATION_ROUTES)}: {mean:.2f}")
    return started


def best_pool(pools, route, options):
    def rate(service):
        measure(service, route, WARM_UP_SECONDS, options.clients)
        return measure(service, route, POOL_TRIAL_SECONDS, options.clients)["rate"]

    return max(pools, key=rate) if len(pools) > 1 else pools[0]


def require_delayed_flushes(started):
    """A static program ignores LD_PRELOAD, and would get a faster disk than the others."""
    for service in started:
        for pid in service.pids:
            if "slow_flush.so" not in Path(f"/proc/{pid}/maps").read_text():
                raise RuntimeError(f"link {service.name} dynamically to use --flush-ms")


def cpu(bed, options):
    node = services.start_hearthd(bed, ["--compute-cpu-pool=0"], nodes=1)
    routes = ["livez", "cpu"]
    results = measure_in_turns([(node, route) for route in routes], options)
    print_header(["route"], ["rate ÷ /livez", *HEADINGS])
    for route, result in zip(routes, results):
        print_row(f"/{route}", f"{ratio(result, results[0], 'rate'):.2f}", *cells(result))
    return [node]
