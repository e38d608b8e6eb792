"""Measures the part of an operation that is between its preparation and its check."""

import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager

from measurement import cpu_seconds, measure
from services import Service

from tables.dataset import ensure_equal

Figures = dict[str, float]
# Enters its results in the figures.
Meter = Callable[[Service, Figures], AbstractContextManager[None]]

# Servers that use less of a core than this have finished their background work.
IDLE_CPU_SHARE = 0.15
IDLE_SECONDS = 0.25
LOAD_START_SECONDS = 0.1


def settle(service: Service) -> None:
    """Waits for the checkpoints, vacuums and replicas that earlier work has left behind."""
    os.sync()
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        before = cpu_seconds(service)
        time.sleep(IDLE_SECONDS)
        if cpu_seconds(service) - before < IDLE_CPU_SHARE * IDLE_SECONDS:
            return
    raise RuntimeError(f"{service.name} has not become idle in a minute")


@contextmanager
def stopwatch(service: Service, figures: Figures) -> Iterator[None]:
    """Measures `seconds`, and the `cpu_seconds` of the servers and the client meanwhile."""
    servers_before = cpu_seconds(service)
    client_before = sum(os.times()[:4])
    start = time.monotonic()
    yield
    figures["seconds"] = time.monotonic() - start
    client = sum(os.times()[:4]) - client_before
    figures["cpu_seconds"] = cpu_seconds(service) - servers_before + client


def under_load(route: str, clients: int, seconds_max: float) -> Meter:
    """Measures requests until the operation ends, or for `seconds_max`."""

    @contextmanager
    def meter(service: Service, figures: Figures) -> Iterator[None]:
        ended = threading.Event()
        with ThreadPoolExecutor() as threads:
            load = threads.submit(measure, service, route, 0, clients, lambda: ended.wait(seconds_max))
            time.sleep(LOAD_START_SECONDS)
            try:
                yield
            finally:
                ended.set()
        figures.update(load.result())
        ensure_equal("failed requests", figures["errors"], 0)

    return meter
