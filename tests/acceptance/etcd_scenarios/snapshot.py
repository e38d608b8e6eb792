"""Measures `etcdctl snapshot save` on etcd and on Hearth. Needs a release build.

SNAPSHOT_MIB sets the size of the data, and SNAPSHOT_VALUE_BYTES the size of each value.
"""

import base64
import json
import os
import pathlib
import re
import statistics
import time

import requests

from .cluster import Cluster
from .sandbox import TIMEOUT_SECONDS, ensure, run

ROUNDS = 5


def speed(sandbox):
    value_bytes = int(os.environ.get("SNAPSHOT_VALUE_BYTES", 4096))
    keys = (int(os.environ.get("SNAPSHOT_MIB", 512)) << 20) // value_bytes
    times = {Cluster(sandbox, store): [] for store in ("etcd", "hearth")}
    for cluster in times:
        fill(cluster, keys, value_bytes)
    for _ in range(ROUNDS):
        for cluster, seconds in times.items():
            seconds.append(save(cluster, keys))
    etcd, hearth = map(statistics.median, times.values())
    sandbox.passed(f"{keys} values of {value_bytes} bytes: "
                   f"median {etcd:.2f} s on etcd, {hearth:.2f} s on Hearth")


def fill(cluster, keys, value_bytes):
    batch = max(1, min(128, (1 << 20) // value_bytes))
    for first in range(0, keys, batch):
        puts = [
            {"request_put": {"key": base64.b64encode(b"key%09d" % key).decode(),
                             "value": base64.b64encode(os.urandom(value_bytes)).decode()}}
            for key in range(first, min(first + batch, keys))
        ]
        url = f"{cluster.urls[0]}/v3/kv/txn"
        response = requests.post(url, json={"success": puts}, timeout=TIMEOUT_SECONDS)
        ensure(response.ok, response.text)


def save(cluster, keys):
    """Prints the cost of one snapshot, and returns its duration in seconds."""
    file = cluster.sandbox.directory / "snapshot.db"
    process = pathlib.Path(f"/proc/{cluster.processes[0].pid}")

    def peak_mib():
        return int(re.search(r"VmHWM:\s*(\d+)", (process / "status").read_text())[1]) / 1024

    os.sync()
    # This resets the peak resident memory to the current value.
    (process / "clear_refs").write_text("5")
    before, started = peak_mib(), time.monotonic()
    run("etcdctl", "--endpoints", cluster.endpoints[0], "snapshot", "save", file)
    seconds = time.monotonic() - started
    print(f"{cluster.store:6} {seconds:6.2f} s, file {file.stat().st_size >> 20} MiB, "
          f"memory {before:.0f} MiB + {max(0, peak_mib() - before):.0f} MiB", flush=True)
    status = json.loads(run("etcdutl", "snapshot", "status", "-w", "json", file))
    ensure(status["totalKey"] >= keys, f"the snapshot is incomplete: {status}")
    file.unlink()
    return seconds
