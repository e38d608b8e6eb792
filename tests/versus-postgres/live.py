"""Measures how fast a change reaches subscribers, and what waiting live queries cost."""

import contextlib
import resource
import selectors
import socket
import time
from statistics import median

from measurement import (
    HEADINGS,
    WARM_UP_SECONDS,
    cells,
    cpu_seconds,
    measure,
    memory_bytes,
    print_header,
    print_row,
    ratio,
)
from services import Postgres, call, start_hearth, start_on_postgres
from testbed import find_postgres

SUBSCRIBERS = 1_000
CHANGES_PER_ROUND = 10
CHANGE_INTERVAL_SECONDS = 0.05
WAITING_QUERIES = 10_000
TOPIC = 7
KIB = 1024


def live(bed, options):
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    hearth = start_hearth(bed)
    [on_postgres] = start_on_postgres(Postgres(bed, options.postgres or find_postgres()))
    waiting_queries(hearth, options)
    fan_out(hearth, on_postgres, options)
    busy_queries(hearth, options)
    return [hearth, on_postgres]


def waiting_queries(hearth, options):
    """Inserts into the table and the index of the queries, but outside of their ranges."""

    def hold(queries):
        for address in hearth.addresses:
            call(address, f"/hold/{queries}", "POST")

    before = memory_bytes(hearth, "RssAnon")
    hold(WAITING_QUERIES)
    growth = (memory_bytes(hearth, "RssAnon") - before) / len(hearth.addresses)
    print(f"\nA waiting query and its task take {growth / WAITING_QUERIES / KIB:.1f} KiB.")

    print_header(["route", "live queries on each node"], [*HEADINGS, "rate ÷ none"])
    for route in "insert", "transfer":
        measure(hearth, route, WARM_UP_SECONDS, options.clients)
        results = {0: [], WAITING_QUERIES: []}
        order = list(results)
        for _ in range(options.rounds):
            for queries in order:
                hold(queries)
                results[queries].append(measure(hearth, route, options.seconds, options.clients))
            order.reverse()
        medians = {
            queries: {key: median(it[key] for it in rounds) for key in rounds[0]}
            for queries, rounds in results.items()
        }
        for queries, result in medians.items():
            relative = f"{ratio(result, medians[0], 'rate'):.2f}"
            print_row(route, f"{queries:,}", *cells(result), relative)
    hold(0)


def fan_out(hearth, on_postgres, options):
    """Publishes a post, and waits until every subscriber of its topic has a page with it."""
    with contextlib.ExitStack() as stack:
        cases = [
            Case(f"{hearth.name}, shared", hearth, "live-shared", TOPIC, stack),
            Case(f"{hearth.name}, not shared", hearth, "live", TOPIC + 1, stack),
            Case(on_postgres.name, on_postgres, "live", TOPIC, stack),
        ]
        order = list(cases)
        for _ in range(options.rounds):
            for case in order:
                cpu_before = cpu_seconds(case.service)
                case.latencies += [publish(case) for _ in range(CHANGES_PER_ROUND)]
                case.cpu.append((cpu_seconds(case.service) - cpu_before) / CHANGES_PER_ROUND)
            order.reverse()
    headings = ["median ms to the writer", "to the last subscriber", "slowest", "CPU ms per change"]
    print_header([f"{SUBSCRIBERS:,} subscribers"], headings)
    for case in cases:
        writer, last = zip(*case.latencies)
        seconds = [median(writer), median(last), max(last), median(case.cpu)]
        print_row(case.name, *(f"{1000 * it:.1f}" for it in seconds))


class Case:
    """The subscribers of one topic, on all nodes of a service, and their measurements."""

    def __init__(self, name, service, route, topic, stack):
        self.name, self.service, self.topic = name, service, topic
        self.subscribers = subscribe(stack, service.addresses, f"/{route}/{topic}")
        self.latencies, self.cpu = [], []


def busy_queries(hearth, options):
    """Times gets on a node whose subscribers each run their own query, while all of those change."""
    node = hearth.addresses[0]
    print_header([f"{SUBSCRIBERS:,} queries on one node"], ["median ms of a get", "p99"])
    with contextlib.ExitStack() as stack:
        subscribers = subscribe(stack, [node], f"/live/{TOPIC}")
        for name, topic in ("waiting", TOPIC + 1), ("changing 20 times a second", TOPIC):
            times = []
            for _ in range(int(options.rounds * options.seconds / CHANGE_INTERVAL_SECONDS)):
                due = time.perf_counter() + CHANGE_INTERVAL_SECONDS
                insert(hearth, topic)
                while (started := time.perf_counter()) < due:
                    call(node, "/get/1")
                    times.append(time.perf_counter() - started)
                    for key, _ in subscribers.select(timeout=0):
                        key.fileobj.recv(1 << 16)
                    time.sleep(0.002)
            times.sort()
            seconds = [median(times), times[len(times) * 99 // 100]]
            print_row(name, *(f"{1000 * it:.1f}" for it in seconds))


def subscribe(stack, addresses, path):
    subscribers = stack.enter_context(selectors.DefaultSelector())
    for number in range(SUBSCRIBERS):
        address = addresses[number % len(addresses)]
        host, port = address.split(":")
        connection = stack.enter_context(socket.create_connection((host, int(port))))
        connection.sendall(f"GET {path} HTTP/1.1\r\nhost: {address}\r\n\r\n".encode())
        subscribers.register(connection, selectors.EVENT_READ)
    receive(subscribers, b"author_name")
    return subscribers


def insert(service, topic):
    """Returns the slug of a new post."""
    slug = f"live-{time.time_ns()}"
    post = {"slug": slug, "topic": topic, "author": 1, "body": "x" * 200}
    call(service.addresses[0], "/publish", "POST", post)
    service.ok["insert"] += 1
    return slug


def publish(case):
    """Returns the seconds until the writer has its response, and the last subscriber has the post."""
    time.sleep(0.05)
    started = time.perf_counter()
    slug = insert(case.service, case.topic)
    written = time.perf_counter()
    receive(case.subscribers, slug.encode())
    return written - started, time.perf_counter() - started


def receive(subscribers, text):
    """Waits until every subscriber has an event with `text`."""
    buffers = {key.fileobj: b"" for key in subscribers.get_map().values()}
    while buffers:
        ready = subscribers.select(timeout=30)
        if not ready:
            raise RuntimeError(f"{len(buffers)} subscribers have waited 30 s for {text}")
        for key, _ in ready:
            data = key.fileobj.recv(1 << 16)
            if not data:
                raise RuntimeError("a subscription has ended")
            if key.fileobj in buffers:
                buffers[key.fileobj] += data
                if b"\n\n" in buffers[key.fileobj].partition(text)[2]:
                    del buffers[key.fileobj]
