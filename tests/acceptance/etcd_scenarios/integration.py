"""etcd's own integration tests of its API and Go client, against the processes of go/cluster.go."""

import collections
import concurrent.futures
import contextlib
import os
import queue
import re
import shutil
import signal
import subprocess
import tempfile

from . import golang
from .sandbox import beside_hearthd, ensure, run

PASSES_MIN = 320
# One concurrent test for each range of ports.
FIRST_PORTS = 31000, 31100, 31200
PACKAGES = [".", "clientv3", "clientv3/lease", "clientv3/concurrency", "clientv3/naming",
            "clientv3/experimental/recipes", "clientv3/connectivity", "clientv3/examples"]
# These do not pass on etcd 3.5.30 either, when it runs as a process and errors are compared.
INVALID = """
    TestV3PutIgnoreValue TestV3TooLargeRequest TestV3LeaseRecoverKeyWithMutipleLease
    TestV3LeaseCheckpoint TestTLSClientCipherSuitesMismatch TestV3WatchRestoreSnapshotUnsync
    TestKVPutWithRequireLeader TestUnresolvableOrderViolation TestDetectKvOrderViolation
    TestDetectTxnOrderViolation TestBalancerUnderServerStopInflightSerializableGetOnRestart
    TestMemberPromote
""".split()
# The tests that may fail on Hearth, by reason. docs/service/etcd.md explains the differences.
ADMITTED = {
    "a quorum decides the quota, not one member": "TestV3StorageQuotaAPI",
    "watch messages differ in size and header revision": """
        TestV3WatchProgressWaitsForSync TestWatchFragmentDisable TestWatchFragmentEnable
        TestWatchFragmentDisableWithGRPCLimit TestWatchFragmentEnableWithGRPCLimit""",
    "granting a lease advances the revision": "TestLeasingTxnOwnerIf",
    "the lowest lease IDs are reserved": "TestV3LeaseNegativeID",
    "it reads one of etcd's metrics": "TestWatchWithRequireLeader",
    "a learner serves all calls": "TestKVForLearner TestBalancerSupportLearner",
    "a read outlasts a change of leader": "TestDropReadUnderNetworkPartition",
}


def list_tests(pattern):
    for package in PACKAGES:
        directory = golang.TESTS / package
        program = golang.build(f"{directory.name}.test", directory, "test", "-c", "-vet=off")
        for name in run(program, "-test.list", pattern, cwd=directory).split():
            if name.startswith(("Test", "Example")) and name not in INVALID:
                yield program, directory, name


def run_test(sandbox, port, program, directory, name):
    """Returns the output of a test. Each has its own process, because some failures panic."""
    store, path = sandbox.options.store, sandbox.directory / f"{directory.name}.{name}.out"
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as data, open(path, "w") as log:
        environment = os.environ | {
            "STORE": shutil.which("etcd") if store == "etcd" else beside_hearthd("hearthd"),
            "STORE_KIND": store, "STORE_LOG": f"{path}.", "BASE": str(port), "TMPDIR": data,
        }
        process = subprocess.Popen(
            [program, "-test.v", "-test.timeout=120s", f"-test.run=^{name}$"], cwd=directory,
            env=environment, stdout=log, stderr=log, start_new_session=True,
        )
        process.wait()
        # A test that panics leaves its nodes running.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    return path.read_text(errors="replace")


def suite(sandbox):
    pattern, ports = os.environ.get("HEARTH_ETCD_TESTS"), queue.Queue()
    for port in FIRST_PORTS:
        ports.put(port)
    admitted = ADMITTED if sandbox.options.store == "hearth" else {}
    reasons = {name: reason for reason, names in admitted.items() for name in names.split()}

    def outcome(test):
        name, port = test[-1], ports.get()
        try:
            output = run_test(sandbox, port, *test)
        finally:
            ports.put(port)
        if f"--- PASS: {name} " in output:
            if name in reasons:
                print(f"passed   {name}, although it is admitted to fail", flush=True)
            # A test of the client alone proves nothing about the store.
            return "passed" if "a store was started" in output else "skipped"
        if f"--- SKIP: {name} " in output:
            return "skipped"
        if name in reasons:
            print(f"admitted {name}: {reasons[name]}", flush=True)
            return "admitted"
        messages = re.findall(r"^panic: .*|\w+_test.go:\d+: .{,300}", output, re.MULTILINE)
        print(f"FAILED   {name}:", *messages[-1:], flush=True)
        return "failed"

    with concurrent.futures.ThreadPoolExecutor(len(FIRST_PORTS)) as pool:
        counts = collections.Counter(pool.map(outcome, list(list_tests(pattern or "."))))
    summary = ", ".join(f"{counts[key]} {key}" for key in "passed admitted failed skipped".split())
    required = 1 if pattern else PASSES_MIN
    ensure(not counts["failed"] and counts["passed"] >= required,
           f"{summary}; at least {required} must pass and none may fail. See {sandbox.directory}")
    sandbox.passed(summary)
