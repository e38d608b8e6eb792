"""Compares nine list pages of a feed reader with PostgreSQL, and what their indexes cost."""

import os
import sys
import time
from argparse import Namespace
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from statistics import geometric_mean, median
from urllib.parse import urlencode

from measurement import (
    WRITTEN_ENTRIES,
    cpu_seconds,
    measure,
    measure_in_turns,
    print_header,
    print_row,
    seconds_of,
)
from services import INSTANCES, Postgres, Service, call, wait_for_route
from testbed import Testbed, find_postgres, wait_until

WRITERS = 6
SEED_BATCH = 1_000
BUILD_TIMEOUT_SECONDS = 600
FORMS = ["two", "deferred", "window"]
TRIAL_SECONDS = 0.2

QUERIES: dict[str, dict[str, str | int]] = {
    "Unread, by date": {"status": "unread"},
    "Read, at offset 60,000": {"status": "read", "offset": 60_000},
    "Starred": {"starred": "true"},
    "One feed": {"feeds": 35},
    "Unread in 20 feeds": {"status": "unread", "feeds": ",".join(map(str, range(10, 210, 10)))},
    "Unread, by title": {"status": "unread", "sort": "title"},
    "One tag": {"tag": "topic8"},
    'Unread with "python", by date': {"status": "unread", "text": "python"},
    'Starred with "library", by date': {"starred": "true", "text": "library"},
}
WRITES = {"Mark as read": "mark", "Replace": "replace"}

# Parallel workers would shorten a query, but add to its CPU time.
TABLE = """alter role app set max_parallel_workers_per_gather = 0;
    alter role app set work_mem = '64MB';
    alter role app set maintenance_work_mem = '512MB';
    create table entry (id bigint primary key, owner bigint not null, feed bigint not null,
        status text not null, starred boolean not null, title text not null, content text not null,
        tags text[] not null, published timestamptz not null)"""
# For each value of VERSUS_SEARCH, the statements that add the same to PostgreSQL.
STAGES = {
    "nothing": "",
    "columns": """create index on entry (owner, published, id);
        create index on entry (owner, status, published, id);
        create index on entry (owner, starred, published, id);
        create index on entry (owner, feed, published, id) include (status);
        create index on entry (owner, status, lower(title), id);
        create index on entry using gin (tags)""",
    "columns and text": """alter table entry add words tsvector generated always as
            (to_tsvector('english', title) || to_tsvector('english', content)) stored;
        create index on entry using gin (words)""",
}
# A request that waits until a node's index has every write.
BARRIERS = {
    "columns": "/count-without-text/2",
    "columns and text": "/entries/2?sort=title",
}


def lists(bed: Testbed, options: Namespace) -> list[Service]:
    postgres = Postgres(bed, options.postgres or find_postgres())
    postgres.query(TABLE)
    hearth = start_hearth(bed)
    on_postgres = start_on_postgres(postgres)
    seed(hearth, on_postgres, WRITTEN_ENTRIES + options.entries)
    postgres.query("vacuum analyze entry")
    await_standbys(postgres)
    print(f"{options.entries:,} entries. One client reads, or {WRITERS} write.")

    print_header(["Indexed", "Cost"], ["Hearth", "PostgreSQL", "ratio"])
    for stage, statements in STAGES.items():
        if statements:
            seconds = build_on_hearth(hearth, stage), build_on_postgres(postgres, statements)
            print_pair([stage, "Build, s"], *seconds)
            print_pair([stage, "Disk, MB"], hearth_disk_mb(hearth), postgres_disk_mb(postgres))
        os.sync()
        for label, route in WRITES.items():
            hearth_us = write_us(hearth, route, options, BARRIERS.get(stage))
            postgres_us = write_us(on_postgres, route, options, None)
            print_pair([stage, f"{label}, CPU µs"], hearth_us, postgres_us)

    # This lets PostgreSQL count from its indexes alone, and empties the pending lists of GIN.
    postgres.query("vacuum analyze entry")
    postgres.query("checkpoint")
    await_standbys(postgres)
    compare_queries(hearth, on_postgres, options)
    return [hearth, on_postgres]


def start_hearth(bed: Testbed) -> Service:
    addresses = bed.addresses(INSTANCES)
    pids, api = bed.start_nodes("lists-on-hearth", [[f"--app-listen={it}"] for it in addresses])
    return Service(bed, "Hearth", addresses, pids, api)


def start_on_postgres(postgres: Postgres) -> Service:
    bed = postgres.bed
    addresses, pids = bed.addresses(INSTANCES), list(postgres.pids)
    for instance, address in enumerate(addresses):
        command = [bed.programs / "lists-on-postgres", address, postgres.connection]
        pids.append(bed.start("lists-on-postgres", *command, instance=instance).pid)
    return Service(bed, "PostgreSQL", addresses, pids)


def seed(hearth: Service, on_postgres: Service, entries: int) -> None:
    def fill(service: Service) -> None:
        for start in range(0, entries, SEED_BATCH):
            path = f"/seed/{start}/{min(start + SEED_BATCH, entries)}"
            wait_until(path, partial(call, service.addresses[0], path, "POST"))

    with ThreadPoolExecutor() as threads:
        list(threads.map(fill, [hearth, on_postgres]))


def print_pair(labels: list[str], hearth: float, postgres: float) -> float:
    cells = [f"{value:,.0f}" if value >= 20 else f"{value:.2f}" for value in (hearth, postgres)]
    print_row(*labels, *cells, f"{hearth / postgres:.2f}")
    return hearth / postgres


def build_on_hearth(hearth: Service, stage: str) -> float:
    """Restarts the nodes with an index. Returns the seconds until the first, which builds alone, is ready."""

    def restart(nodes: range) -> float:
        starts = [hearth.bed.stop(hearth.pids[node]) for node in nodes]
        started = time.monotonic()
        for node, start in zip(nodes, starts, strict=True):
            hearth.pids[node] = start()
        for node in nodes:
            is_ready = partial(call, hearth.api[node], "/readyz")
            wait_until("the build", is_ready, BUILD_TIMEOUT_SECONDS)
        return time.monotonic() - started

    hearth.bed.environment["VERSUS_SEARCH"] = stage
    seconds = restart(range(1))
    restart(range(1, INSTANCES))
    wait_for_route(hearth.addresses, BARRIERS[stage])
    return seconds


def build_on_postgres(postgres: Postgres, statements: str) -> float:
    seconds = seconds_of(lambda: postgres.query(statements))
    postgres.query("vacuum analyze entry")
    await_standbys(postgres)
    return seconds


def await_standbys(postgres: Postgres) -> None:
    """Their replay must not count towards the next measurement."""
    position = postgres.query("select pg_current_wal_flush_lsn()")
    sql = f"select bool_and(replay_lsn >= '{position}') from pg_stat_replication"
    wait_until("the standbys", lambda: postgres.query(sql) == "t")


def hearth_disk_mb(hearth: Service) -> float:
    return call(hearth.api[0], "/v1/cluster")["search_indexes"][0]["disk_bytes"] / 1e6


def postgres_disk_mb(postgres: Postgres) -> float:
    """Returns the size of the secondary indexes, and of the column of words if there is one."""
    size = int(postgres.query("select pg_indexes_size('entry') - pg_relation_size('entry_pkey')"))
    if postgres.query("select to_regclass('entry_words_idx')"):
        size += int(postgres.query("select sum(pg_column_size(words)) from entry"))
    return size / 1e6


def write_us(service: Service, route: str, options: Namespace, barrier: str | None) -> float:
    """Returns the median CPU time of a write on all servers, until every index has it."""
    costs = []
    for _ in range(options.rounds):
        before = cpu_seconds(service)
        writes = measure(service, route, options.seconds, WRITERS)["ok"]
        if barrier:
            wait_for_route(service.addresses, barrier)
        costs.append((cpu_seconds(service) - before) * 1e6 / writes)
    return median(costs)


def compare_queries(hearth: Service, on_postgres: Service, options: Namespace) -> None:
    print_header(["Query", "Total", "PostgreSQL's form"], ["Hearth, CPU ms", "PostgreSQL", "ratio"])
    one_client = Namespace(**vars(options) | {"clients": 1})
    ratios = []
    for label, query in QUERIES.items():
        parameters = urlencode({"sort": "-published"} | query)
        route = f"entries/1?{parameters}"
        forms = {f"entries/1/{form}?{parameters}": form for form in FORMS}
        total = check_pages(hearth, route, on_postgres, list(forms))
        best = min(forms, key=lambda form: trial_ms(on_postgres, form))
        results = measure_in_turns([(hearth, route), (on_postgres, best)], one_client)
        costs = [result["cpu_us"] / 1000 for result in results]
        ratios.append(print_pair([label, f"{total:,}", forms[best]], *costs))
    print_row("Geometric mean", "", "", "", "", f"{geometric_mean(ratios):.2f}")


def trial_ms(service: Service, route: str) -> float:
    """Returns the median latency of one client. The CPU clock is too coarse for so short a run."""
    return measure(service, route, TRIAL_SECONDS, 1)["p50_ms"]


def check_pages(hearth: Service, route: str, on_postgres: Service, forms: list[str]) -> int:
    """Returns the total. Every node and every form must have the same rows, order and total."""
    expected = call(on_postgres.addresses[0], f"/{forms[0]}")
    cases = [(hearth, address, route) for address in hearth.addresses]
    cases += [(on_postgres, on_postgres.addresses[0], form) for form in forms[1:]]
    for service, address, path in cases:
        if call(address, f"/{path}") != expected:
            print(f"{service.name}: /{path} differs from PostgreSQL's /{forms[0]}", file=sys.stderr)
            service.errors[path] += 1
    return expected["total"]
