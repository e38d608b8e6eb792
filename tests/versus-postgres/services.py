"""Starts and seeds each service, and checks its data afterwards."""

import json
import os
import shutil
import signal
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field, replace
from http.client import HTTPConnection
from pathlib import Path

from testbed import Testbed, wait_until

# As in src/lib.rs.
SEED_POSTS = 50_000
MONEY = 10_000_000_000
TOPICS = 100
USERS = 10_000
BODY_BYTES = 200
PAGE_ROWS = 20

AGE_NAMES = 1_000
AGES_PER_NAME = 10
TRANSACTION_POSTS = 1_000
INSTANCES = 3

POSTGRES_SETTINGS = """
unix_socket_directories = ''
shared_buffers = 1GB
max_wal_size = 4GB
random_page_cost = 1.1
jit = off
plan_cache_mode = force_generic_plan
fsync = on
wal_sync_method = fdatasync
synchronous_commit = on
"""


@dataclass
class Service:
    bed: Testbed
    name: str
    addresses: list
    # The processes whose CPU time counts, together with that of their children.
    pids: list = field(default_factory=list)
    # The addresses of Hearth's own API.
    api: list = field(default_factory=list)
    # The number of seeded posts, over which the gets range.
    posts: int = 0
    has_ages: bool = False
    # Whether all instances have the same data.
    is_shared: bool = True
    # The requests so far, by route.
    ok: Counter = field(default_factory=Counter)
    errors: Counter = field(default_factory=Counter)


def call(address, path, method="GET", body=None):
    """Returns the body of a 2xx response, decoded if it is JSON. Raises OSError for any other."""
    with closing(HTTPConnection(address, timeout=120)) as connection:
        content = body and json.dumps(body)
        connection.request(method, path, content, {"content-type": "application/json"})
        response = connection.getresponse()
        text = response.read().decode()
    if response.status >= 300:
        raise OSError(f"{method} {address}{path}: {response.status} {text}")
    return json.loads(text) if "json" in response.getheader("content-type", "") else text


def wait_for_route(addresses, path):
    wait_until(f"{path} on {addresses}", lambda: [call(address, path) for address in addresses])


def start_hearth(bed, flags=(), program="on-hearth", round_trip_ms=0):
    """Starts and seeds the application on three nodes."""
    addresses = bed.addresses(INSTANCES)
    flags_by_node = [[f"--app-listen={address}", *flags] for address in addresses]
    pids, api = bed.start_nodes(program, flags_by_node, round_trip_ms)
    wait_for_route(addresses, "/empty")
    service = Service(bed, "Hearth", addresses, pids, api)
    call(addresses[0], "/seed/users", "POST")
    seed_posts(service, SEED_POSTS)
    return service


def start_hearthd(bed, flags=(), nodes=INSTANCES):
    """Starts an empty cluster. This build has no local program to run in advance."""
    pids, api = bed.start_nodes("hearthd", [["--compute-local-program-pool=0", *flags]] * nodes)
    return Service(bed, "Hearth", api, pids, api)


def start_in_memory(bed):
    addresses, program = bed.addresses(INSTANCES), bed.programs / "in-memory"
    pids = [bed.start("in-memory", program, it, instance=n).pid for n, it in enumerate(addresses)]
    wait_for_route(addresses, "/empty")
    for address in addresses:
        call(address, "/seed", "POST")
    return Service(bed, "in memory", addresses, pids, posts=SEED_POSTS, is_shared=False)


def connection_string(address):
    host, port = address.split(":")
    return f"host={host} port={port} user=app dbname=postgres"


class Postgres:
    """A primary and its standbys, with which a commit waits for two disks.

    Server N shares a machine with instance N of the service. The machines are `round_trip_ms` apart.
    """

    def __init__(self, bed, programs, standbys=2, connections_max=100, round_trip_ms=0):
        self.bed, self.programs, self.pids = bed, Path(programs).resolve(), []
        # PostgreSQL refuses to run as root.
        self.user = "nobody" if os.getuid() == 0 else None
        address = bed.address()
        directory = bed.directory / f"postgres-{address}"
        directory.mkdir()
        if self.user:
            shutil.chown(directory, self.user)
        primary = directory / "primary"
        self.connection = connection_string(address)
        self.distant_connection = connection_string(bed.distant(address, round_trip_ms))
        self.standby_connections = []
        self.run("initdb", "-D", primary, "-Uapp", "-Atrust", "-EUTF8", "--locale=C", "--no-sync")
        with open(primary / "postgresql.conf", "a") as file:
            print(f"{POSTGRES_SETTINGS}max_connections = {connections_max}", file=file)
            if standbys:
                print("synchronous_standby_names = 'ANY 1 (*)'", file=file)
        self.start(primary, address)
        wait_until("PostgreSQL", lambda: self.query("select"))
        for number in range(standbys):
            data = directory / f"standby-{number}"
            self.run("pg_basebackup", "-d", self.distant_connection, "-D", data, "-RN", "-cfast")
            standby = bed.address()
            self.start(data, standby)
            self.standby_connections.append(connection_string(standby))
        count = "select count(*) from pg_stat_replication where sync_state = 'quorum'"
        wait_until("the standbys", lambda: self.query(count) == str(standbys))

    def connections(self, instance):
        """Returns the connection strings of the primary, and of the nearest server."""
        if instance == 0:
            return [self.connection, self.connection]
        nearest = self.standby_connections[instance - 1 : instance] or [self.distant_connection]
        return [self.distant_connection, *nearest]

    def start(self, data, address):
        host, port = address.split(":")
        command = [self.programs / "postgres", "-D", data, "-h", host, "-p", port]
        server = self.bed.start("postgres", *command, user=self.user)
        self.pids.append(server.pid)
        # SIGKILL would leave its children and its shared memory behind.
        self.bed.callback(server.wait)
        self.bed.callback(server.send_signal, signal.SIGQUIT)

    def run(self, program, *arguments):
        return subprocess.check_output(
            [self.programs / program, *arguments],
            stderr=self.bed.errors,
            cwd=self.bed.directory,
            env=self.bed.environment,
            user=self.user,
            text=True,
        ).strip()

    def query(self, sql):
        return self.run("psql", self.connection, "-XAtc", sql)


def start_on_postgres(postgres, pool_sizes=(8,)):
    """Returns a seeded service for each pool size. They share the data and the request counts."""
    bed, services = postgres.bed, []
    shared = Service(bed, "", [], posts=SEED_POSTS)
    for size in pool_sizes:
        addresses, pids = bed.addresses(INSTANCES), list(postgres.pids)
        for instance, address in enumerate(addresses):
            command = [bed.programs / "on-postgres", address, *postgres.connections(instance)]
            pids.append(bed.start("on-postgres", *command, str(size), instance=instance).pid)
        wait_for_route(addresses, "/empty")
        name = f"PostgreSQL, pool of {size}"
        services.append(replace(shared, name=name, addresses=addresses, pids=pids))
    call(services[0].addresses[0], "/seed", "POST")
    postgres.query("vacuum analyze")
    return services


def seed_posts(service, posts):
    """Extends Hearth's seed posts to this number."""

    def seed(start):
        path = f"/seed/posts/{start}/{min(start + TRANSACTION_POSTS, posts)}"
        address = service.addresses[start // TRANSACTION_POSTS % INSTANCES]
        # A bulk load may be throttled, and is safe to repeat.
        wait_until(path, lambda: call(address, path, "POST"))

    with ThreadPoolExecutor(2 * INSTANCES) as threads:
        list(threads.map(seed, range(service.posts, posts, TRANSACTION_POSTS)))
    service.posts = max(service.posts, posts)


def seed_ages(service):
    """Seeds the names that age-get reads. age-put writes others, so that the reads stay alike."""

    def seed(name):
        for age in range(AGES_PER_NAME):
            call(service.addresses[0], "/age", "PUT", {"name": f"seed-{name}", "age": 30 + age})

    with ThreadPoolExecutor(16) as threads:
        list(threads.map(seed, range(AGE_NAMES)))
    service.has_ages = True


def verify(service):
    """Returns whether no request has failed, and each was applied once. Prints any difference."""
    ok, address = service.ok, service.addresses[0]
    checks = [("failed requests", service.errors.total(), 0)]
    if service.posts:
        copies = [address] if service.is_shared else service.addresses
        totals = sum((Counter(call(copy, "/totals")) for copy in copies), Counter())
        checks += [
            ("posts", totals["posts"], service.posts * len(copies) + ok["insert"]),
            ("units of money", totals["money"], MONEY * len(copies)),
            ("updates of the hot row", totals["hot"], ok["hot"] + ok["hot-add"]),
            ("rows on a page", len(call(address, "/page/1")), PAGE_ROWS),
        ]
    if service.has_ages:
        written = sum(len(call(address, f"/age/written-{name}")) for name in range(AGE_NAMES))
        checks.append(("written ages", written, ok["age-put"]))
        checks.append(("ages of a name", len(call(address, "/age/seed-1")), AGES_PER_NAME))
    if ok["purchase"]:
        purchased, confirmed = call(address, "/totals/purchases")
        checks += [("purchases", purchased, ok["purchase"]), ("jobs done", confirmed, purchased)]
    for subject, actual, expected in checks:
        if actual != expected:
            print(f"{service.name}: {actual:,} {subject}; expected {expected:,}", file=sys.stderr)
    return all(actual == expected for _, actual, expected in checks)
