"""Tests Hearth's etcd API with real programs. Each scenario has its own cluster."""

import argparse
import multiprocessing
import multiprocessing.connection
import os
import signal
import sys

from . import (access, certificates, etcdctl, integration, kubernetes, libraries, load, patroni,
               restore, secrets, servers, services, snapshot, suites, switch, vault)
from .sandbox import Sandbox

# The longest come first, so that the concurrent scenarios finish at about the same time.
DEFAULT = {
    "access": access.table,
    "patroni": patroni.failover,
    "kubernetes-cached": kubernetes.cached,
    "kubernetes-uncached": kubernetes.uncached,
    "switch": switch.round_trip,
    "differential": suites.differential,
    "certificates": certificates.compare,
    "vault": vault.failover,
    "services": services.compare,
    "certificate-renewal": services.certificate_renewal,
    "etcdctl": etcdctl.commands,
    "secrets": secrets.search,
    "restore": restore.exchange,
    "traefik": servers.traefik,
    "coredns": servers.coredns,
    "etcd3gw": libraries.etcd3gw_client,
    "aetcd": libraries.aetcd_client,
}
# These take minutes, download or compile programs, or need an idle machine and a release build.
SOAK = {
    "etcd-integration": integration.suite,
    "overload": load.overload,
    "differential-stress": load.differential,
    "snapshot-speed": snapshot.speed,
    "check-perf": etcdctl.check_perf,
    "aetcd-suite": suites.aetcd,
    "etcetra-suite": suites.etcetra,
    "etcd-client-suite": suites.etcd_client,
}
NEED_HEARTH = {"differential", "differential-stress", "overload", "services", "certificate-renewal",
               "certificates", "switch", "snapshot-speed", "access", "secrets", "restore"}
SCENARIOS = DEFAULT | SOAK


def parse_arguments():
    parser = argparse.ArgumentParser(prog=".ci/checks/etcd", description=__doc__)
    add = parser.add_argument
    add("scenarios", nargs="*", metavar="SCENARIO",
        help=f"default: {', '.join(DEFAULT)}; only when named: {', '.join(SOAK)}")
    add("--store", choices=["hearth", "etcd"], default="hearth",
        help="use etcd to find out whether Hearth or the scenario causes a failure")
    add("--jobs", type=int, default=3, help="number of concurrent scenarios (default: 3)")
    add("--operations", type=int, default=5000,
        help="length of the differential test (default: 5000); HEARTH_TEST_SEED is its seed")
    options = parser.parse_args()
    for name in options.scenarios:
        if name not in SCENARIOS:
            parser.error(f"unknown scenario '{name}'; choose from: {' '.join(SCENARIOS)}")
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    if options.store == "hearth" and "HEARTHD" not in os.environ:
        parser.error("set HEARTHD to the server to test, or use .ci/run etcd")
    excluded = NEED_HEARTH if options.store == "etcd" else set()
    for name in excluded.intersection(options.scenarios):
        parser.error(f"{name} always runs Hearth; omit --store")
    options.scenarios = options.scenarios or [name for name in DEFAULT if name not in excluded]
    return options


def run_scenario(name, options):
    with Sandbox(name, options) as sandbox:
        SCENARIOS[name](sandbox)


def main():
    options = parse_arguments()
    # Exiting terminates the scenarios. They inherit this handler, so their cleanup runs.
    for number in signal.SIGHUP, signal.SIGINT, signal.SIGTERM:
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    context = multiprocessing.get_context("fork")
    waiting, running, failed = list(options.scenarios), {}, []
    while waiting or running:
        while waiting and len(running) < options.jobs:
            name = waiting.pop(0)
            process = context.Process(None, run_scenario, name, (name, options), daemon=True)
            process.start()
            running[process.sentinel] = process
        for sentinel in multiprocessing.connection.wait(running):
            process = running.pop(sentinel)
            process.join()
            if process.exitcode != 0:
                failed.append(process.name)
    if failed:
        sys.exit(f"etcd: FAILED: repeat with .ci/checks/etcd --store {options.store} "
                 + " ".join(failed))


main()
