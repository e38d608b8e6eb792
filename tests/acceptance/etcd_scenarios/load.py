"""Hearth and etcd under the same load, which go/load generates with etcd's Go client."""

import concurrent.futures
import json
import pathlib
import re

from . import golang
from .cluster import Cluster
from .sandbox import ensure, ensure_like_etcd, run

LOAD_TIMEOUT_SECONDS = 900
# Half of the default buffers, and the same again for the backlog of waiting calls.
BUFFER_MIB, CACHE_MIB = 128, 8
FLAGS = {
    "etcd": [f"--quota-backend-bytes={8 << 30}"],
    "hearth": [f"--http-buffer-bytes-max={BUFFER_MIB}MiB", f"--storage-cache-bytes={CACHE_MIB}MiB"],
}
# The concurrent calls that saturate a node. Puts of 256 KiB fill its buffers.
CAPACITY = {"small-puts": 1000, "large-puts": 128, "lists": 16}


def generator():
    program = golang.build("load", golang.TESTS / "load", "build")
    return lambda *arguments: json.loads(run(program, *arguments, timeout=LOAD_TIMEOUT_SECONDS))


def differential(sandbox):
    generate, seen = generator(), {}
    for store in "etcd", "hearth":
        cluster = Cluster(sandbox, store)
        follower = (cluster.leader() + 1) % 3
        others = [process.pid for node, process in cluster.processes.items() if node != follower]
        seen[store] = generate(cluster.endpoints[follower], "stress", *others)
        cluster.destroy()
    # Two stores that fail alike would prove nothing.
    for label, outcomes in seen["etcd"].items():
        ensure(label.startswith("refused") != (set(outcomes) == {"ok"}),
               f"etcd itself is not as expected: {label}: {outcomes}")
    ensure_like_etcd(**seen)
    sandbox.passed(f"{len(seen['etcd'])} kinds of calls have the same outcomes as on etcd")


def measure(sandbox, generate, store, workload, calls):
    """Returns the leader's goodput, the errors before a deadline, and its peak memory in MiB."""
    # Each level needs a new cluster. After gigabytes of earlier writes, large puts were up to a
    # fifth slower at the same concurrency, which would count as an effect of overload.
    cluster = Cluster(sandbox, store, flags=FLAGS[store])
    node, memory = cluster.leader(), 0
    status = pathlib.Path(f"/proc/{cluster.processes[node].pid}/status")
    with concurrent.futures.ThreadPoolExecutor() as pool:
        load = pool.submit(generate, cluster.endpoints[node], workload, calls)
        while concurrent.futures.wait([load], 0.05).not_done:
            # Mapped files are excluded, because the kernel can reclaim them.
            memory = max(memory, int(re.search(r"RssAnon:\s+(\d+)", status.read_text())[1]) >> 10)
    cluster.destroy()
    errors = load.result()["outcomes"]
    goodput, expired = errors.pop("ok", 0) / load.result()["seconds"], errors.pop("deadline", 0)
    print_row(workload, store, calls, round(goodput), sum(errors.values()), expired, memory)
    return goodput, errors, memory


def print_row(*cells):
    print("".join(f"{cell:>12}" for cell in cells), flush=True)


def overload(sandbox):
    generate, failures = generator(), []
    print_row("workload", "store", "concurrent", "goodput/s", "failed", "timed out", "memory/MiB")
    for workload, capacity in CAPACITY.items():
        levels = capacity // 8, capacity, 10 * capacity
        results = {
            store: [measure(sandbox, generate, store, workload, calls) for calls in levels]
            for store in FLAGS
        }
        goodput, errors, memory = zip(*results["hearth"])
        # The lower levels show what the node needs for its data, its log and replication.
        limit = max(memory[:-1]) + 2 * BUFFER_MIB + CACHE_MIB
        if any(errors):
            failures.append(f"{workload}: calls failed before their deadline: {errors}")
        if goodput[-1] <= 0.8 * max(goodput):
            failures.append(f"{workload}: goodput fell to {goodput[-1]:.0f} of {max(goodput):.0f}")
        if memory[-1] > limit:
            failures.append(f"{workload}: memory reached {memory[-1]} MiB; the limit is {limit}")
    ensure(not failures, "\n".join(failures))
    sandbox.passed("no early failures, goodput above 0.8 of the peak, and bounded memory")
