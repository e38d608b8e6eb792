"""Test suites written in Rust."""

import json
import os
import pathlib
import shutil
import signal

from .cluster import Cluster
from .sandbox import TIMEOUT_SECONDS, TOOLS, beside_hearthd, ensure, run

ETCD_CLIENT_VERSION = "0.21.1"
# Its other tests need the Auth, Lock and Election services, maintenance calls or etcd 3.7.
ETCD_CLIENT_TESTS = [
    f"test_{name}" for name in ("put", "get", "delete", "compact", "txn", "namespace_kv", "watch",
                                "grant_revoke", "keep_alive", "time_to_live", "leases")
]
BUILD_TIMEOUT_SECONDS = 1800


def differential(sandbox):
    operations, seed = sandbox.options.operations, os.environ.get("HEARTH_TEST_SEED", "1")
    process = sandbox.start(
        "chaos", beside_hearthd("chaos"), "--hearthd", beside_hearthd("hearthd"),
        "etcd-differential", "--etcd", shutil.which("etcd"), "--operations", str(operations),
        "--seed", seed,
    )
    # Unlike SIGKILL, an interrupt lets the program stop its servers.
    sandbox.callback(process.wait, TIMEOUT_SECONDS)
    sandbox.callback(process.send_signal, signal.SIGINT)
    ensure(process.wait() == 0, f"seed {seed}:\n{sandbox.log('chaos')[-20000:]}")
    sandbox.passed(f"{operations} operations with seed {seed} get the same responses as from etcd")


def etcd_client(sandbox):
    """Runs tests from the published etcd-client crate, unmodified and with its own Cargo.lock."""
    manifest = sandbox.write("Cargo.toml", f"""
        [package]
        name = "download"
        edition = "2024"
        [lib]
        path = "lib.rs"
        [dependencies]
        etcd-client = "={ETCD_CLIENT_VERSION}"
    """)
    options = {"cwd": manifest.parent, "timeout": BUILD_TIMEOUT_SECONDS}
    packages = json.loads(run("cargo", "metadata", "--format-version=1", **options))["packages"]
    source = next(item["manifest_path"] for item in packages if item["name"] == "etcd-client")
    options["cwd"] = shutil.copytree(pathlib.Path(source).parent, sandbox.directory / "crate")
    options["env"] = os.environ | {
        "CARGO_TARGET_DIR": str(TOOLS / "etcd-client"), "CARGO_PROFILE_DEV_DEBUG": "false",
        "PROTOC": str(TOOLS / "conda/bin/protoc"),
    }
    command = "cargo", "test", "--locked", "--test", "client", "--test", "namespace"
    run(*command, "--no-run", **options)

    # The tests have a fixed address.
    Cluster(sandbox, first_endpoint="127.0.0.1:2379")
    output = run(*command, "--", "--exact", "--test-threads=1", *ETCD_CLIENT_TESTS, **options)
    for test in ETCD_CLIENT_TESTS:
        ensure(f"test {test} ... ok" in output, f"{test} did not run:\n{output}")
    sandbox.passed(f"{len(ETCD_CLIENT_TESTS)} tests of etcd-client {ETCD_CLIENT_VERSION}")
