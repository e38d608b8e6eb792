"""Compares text search with PostgreSQL's GIN index, on the descriptions of Debian's packages."""

import argparse
import lzma
import time
from functools import partial
from statistics import geometric_mean, median
from urllib.parse import urlencode

from measurement import measure_in_turns, print_header, print_row, seconds_of
from services import Postgres, call, start_hearth, start_on_postgres, wait_for_route
from testbed import find_postgres, wait_until

SCOPES = 1000
QUERIES = {
    "Rare word": {"q": "paxos"},
    "Common word": {"q": "library"},
    "Two words": {"q": "python library"},
    "Phrase": {"q": '"development files"'},
    "Prefix of three letters": {"q": "lib", "is_prefix": "true"},
}
TABLE = """create extension btree_gin;
    create table document (id bigint primary key, scope bigint not null, title text not null,
        body text not null)"""
WORDS = """alter table document add words tsvector generated always as
    (setweight(to_tsvector('simple', title), 'A') || to_tsvector('simple', body)) stored"""
# The value of VERSUS_SEARCH, the columns of the GIN index, and the parameters of a search.
MODES = [("table", "words", {}), ("scope", "scope, words", {"scope": 7})]


def read_documents(path):
    documents = []
    for entry in lzma.open(path, "rt", encoding="utf-8").read().split("\n\n")[:-1]:
        title, _, body = entry.partition("Description-en: ")[2].partition("\n")
        number = len(documents)
        documents.append({"id": number, "scope": number % SCOPES, "title": title, "body": body})
    return documents


def search(bed, options):
    documents = read_documents(options.documents)
    postgres = Postgres(bed, options.postgres or find_postgres())
    [on_postgres] = start_on_postgres(postgres)
    postgres.query(TABLE)
    hearth = start_hearth(bed)
    pair = hearth, on_postgres
    for service in pair:
        for start in range(0, len(documents), 1000):
            batch = documents[start : start + 1000]
            wait_until("a batch", partial(call, service.addresses[0], "/documents", "POST", batch))

    print(f"{len(documents):,} documents, and one client.")
    for mode, columns, parameters in MODES:
        print_header([f"Search in one {mode}"], ["Hearth", "PostgreSQL", "ratio"])
        print_pair("Build, ms", build_on_hearth(hearth, mode), build_on_postgres(postgres, columns))
        print_pair("Disk, MB", hearth_disk_bytes(hearth) / 1e6, postgres_disk_bytes(postgres) / 1e6)
        ratios = []
        for label, query in QUERIES.items():
            route = f"search?{urlencode(query | parameters)}"
            load = argparse.Namespace(**vars(options) | {"clients": 1})
            results = measure_in_turns([(service, route) for service in pair], load)
            ratios.append(print_pair(f"{label}, ms", *(1000 / it["rate"] for it in results)))
        print_row("Geometric mean of the queries", "", "", f"{geometric_mean(ratios):.2f}")
        for label, rows in ("Change a row and find it", 1), ("Each row of a batch of 100", 100):
            times = [change_ms(service, documents, rows, parameters) for service in pair]
            print_pair(f"{label}, ms", *times)
    return pair


def print_pair(label, hearth, postgres):
    cells = [f"{value:,.0f}" if value >= 20 else f"{value:.2f}" for value in (hearth, postgres)]
    print_row(label, *cells, f"{hearth / postgres:.2f}")
    return hearth / postgres


def build_on_hearth(hearth, mode):
    """Restarts each node with the index. Returns the median milliseconds that this adds to a restart."""

    def restart(node, mode):
        start = hearth.bed.stop(hearth.pids[node])
        hearth.bed.environment["VERSUS_SEARCH"] = mode
        started = time.monotonic()
        hearth.pids[node] = start()
        wait_for_route([hearth.api[node]], "/readyz")
        return time.monotonic() - started

    return 1000 * median(-restart(node, "") + restart(node, mode) for node in range(len(hearth.pids)))


def build_on_postgres(postgres, columns):
    """Returns the milliseconds for the column of words and its index."""
    postgres.query("alter table document drop if exists words")
    sql = f"{WORDS}; create index words on document using gin ({columns})"
    seconds = seconds_of(lambda: postgres.query(sql))
    postgres.query("vacuum analyze document")
    return 1000 * seconds


def hearth_disk_bytes(hearth):
    return call(hearth.api[0], "/v1/cluster")["search_indexes"][0]["disk_bytes"]


def postgres_disk_bytes(postgres):
    sql = "select pg_relation_size('words') + sum(pg_column_size(words)) from document"
    return int(postgres.query(sql))


def change_ms(service, documents, rows, parameters):
    """Returns the median time per row to write some rows, and to find the last on another instance."""
    times = []
    for number in range(50):
        word = f"changed{time.monotonic_ns()}"
        last = parameters.get("scope", 0) + (number + 1) * SCOPES
        batch = [it | {"body": f"{it['body']} {word}"} for it in documents[last - rows + 1 : last + 1]]
        started = time.monotonic()
        call(service.addresses[0], "/documents", "POST", batch)
        hits = call(service.addresses[1], f"/search?{urlencode({'q': word} | parameters)}")
        times.append(time.monotonic() - started)
        if not hits:
            raise RuntimeError(f"{service.name} has not found a row that was written")
    return 1000 * median(times) / rows
