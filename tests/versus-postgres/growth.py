"""Measures Hearth as its data grows: with many rows, during an index build, and short of cache."""

import contextlib
import os
import re
import time
from pathlib import Path
from urllib.parse import quote

from measurement import (
    APPLICATION_ROUTES,
    HEADINGS,
    MIB,
    cells,
    cpu_seconds,
    measure,
    measure_in_turns,
    memory_bytes,
    print_header,
    print_row,
    process_total,
    ratio,
)
from services import INSTANCES, call, seed_posts, start_hearth
from testbed import wait_until

INDEX = "posts/:by:author"
INDEX_POSTS = 1_000_000
INDEX_TIMEOUT_SECONDS = 1800
# The approximate size of a post's JSON.
POST_BYTES = 256
# Nodes that use less of a core than this have finished their background work.
IDLE_CPU_SHARE = 0.1
# With less room than this, the nodes' own growth could exhaust the cgroup.
CACHE_BYTES_MIN = 512 * MIB


def growth(bed, options):
    limit_file = create_memory_cgroup(bed)
    hearth = start_hearth(bed, ["--storage-memory-bytes-max=64GiB"])
    if limit_file:
        # A cached page counts for the cgroup that first used it, so join before the data grows.
        for pid in hearth.pids:
            limit_file.with_name("cgroup.procs").write_text(str(pid))
    baseline = measure_routes(hearth, options)
    grow(hearth, min(INDEX_POSTS, options.posts))
    measure_index_build(hearth, options)
    grow(hearth, options.posts)
    measure_routes(hearth, options, baseline)
    # The load has written several times the data, which may have evicted the values.
    read_value_files(bed)
    print("\nThe values are now in the page cache, as they would be after use.")
    measure_routes(hearth, options, baseline)

    values_bytes = INSTANCES * hearth.posts * POST_BYTES
    cache_bytes = values_bytes // 4
    if not limit_file:
        print("\nSkipped the run with a small page cache: it needs root and a memory cgroup.")
    elif cache_bytes < CACHE_BYTES_MIN:
        print("\nSkipped the run with a small page cache: it needs about three million posts.")
    else:
        os.sync()
        limit_file.write_text(str(memory_bytes(hearth, "RssAnon") + cache_bytes))
        print(f"\nThe nodes now share about {cache_bytes // MIB:,} MiB of page cache", end=" ")
        print(f"for {values_bytes // MIB:,} MiB of values.")
        measure_routes(hearth, options, baseline)
    return [hearth]


def grow(hearth, posts):
    start = time.monotonic()
    seed_posts(hearth, posts)
    os.sync()
    print(f"\nGrew to {hearth.posts:,} posts in {time.monotonic() - start:.0f} s.", end=" ")
    loaded = time.monotonic()
    wait_until("the checkpoints after the load", lambda: is_idle(hearth), INDEX_TIMEOUT_SECONDS)
    print(f"The nodes were idle {time.monotonic() - loaded:.0f} s later.", end=" ")
    print(f"Anonymous RSS: {memory_bytes(hearth, 'RssAnon') // INSTANCES // MIB:,} MiB per node.")


def is_idle(hearth, seconds=3):
    before = cpu_seconds(hearth)
    time.sleep(seconds)
    return cpu_seconds(hearth) - before < IDLE_CPU_SHARE * seconds


def read_value_files(bed):
    for path in bed.directory.glob("data-*/state/values-*"):
        # The nodes delete files meanwhile.
        with contextlib.suppress(FileNotFoundError):
            path.read_bytes()


def measure_routes(hearth, options, baseline=None):
    print_header(["route"], ["posts", *HEADINGS, "CPU ÷ first run", "bytes from disk/request"])
    results = {}
    # The inserts come last, so that they do not enlarge the table for the other routes.
    for route in sorted(APPLICATION_ROUTES, key=lambda route: route == "insert"):
        bytes_before, ok_before = process_total(hearth, "io", "read_bytes"), hearth.ok[route]
        [result] = measure_in_turns([(hearth, route)], options)
        results[route] = result
        read_bytes = process_total(hearth, "io", "read_bytes") - bytes_before
        read_bytes //= max(hearth.ok[route] - ok_before, 1)
        cost = ratio(result, (baseline or results)[route], "cpu_us")
        print_row(route, f"{hearth.posts:,}", *cells(result), f"{cost:.2f}", f"{read_bytes:,}")
    return results


def measure_index_build(hearth, options):
    """Measures two routes in turns, from the start of a build."""
    api, path = hearth.api[0], f"/v1/indexes/{quote(INDEX, safe='')}"
    cases = [(hearth, "get"), (hearth, "transfer")]

    def state():
        return {it["name"]: it["state"] for it in call(api, "/v1/indexes")["items"]}.get(INDEX)

    before = measure_in_turns(cases, options)
    start = time.monotonic()
    call(api, path, "PUT")
    during = measure_in_turns(cases, options)
    if state() != "building":
        print("\nThe build ended before the measurement. Use more posts, or shorter rounds.")
    else:
        print_header(["route", "index build"], [*HEADINGS, "p99 ÷ before"])
        for (_, route), old, new in zip(cases, before, during):
            print_row(route, "before", *cells(old), "")
            print_row(route, "during", *cells(new), f"{ratio(new, old, 'p99_ms'):.2f}")
    wait_until("the index", lambda: state() != "building", INDEX_TIMEOUT_SECONDS)
    if state() != "ready":
        raise RuntimeError(f"the index build failed: {call(api, '/v1/indexes')}")
    print(f"\nThe index was ready after {time.monotonic() - start:.0f} s.")
    call(api, path, "DELETE")
    wait_until("the removal of the index", lambda: state() is None, INDEX_TIMEOUT_SECONDS)


def create_memory_cgroup(bed):
    """Returns the file with the limit of a new cgroup, or None if there can be none."""
    if version_1 := re.search(r":memory:/(.*)", Path("/proc/self/cgroup").read_text()):
        parent, limit = Path("/sys/fs/cgroup/memory", version_1[1]), "memory.limit_in_bytes"
    else:
        # In version 2, only the root may have both processes and children with limits.
        parent, limit = Path("/sys/fs/cgroup"), "memory.max"
    cgroup = parent / bed.directory.name
    try:
        cgroup.mkdir()
    except OSError:
        return None
    bed.callback(cgroup.rmdir)
    return cgroup / limit if (cgroup / limit).exists() else None
