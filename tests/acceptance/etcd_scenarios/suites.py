"""The differential test, and the unmodified test suites of client libraries."""

import fcntl
import json
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import xml.etree.ElementTree

from .cluster import Cluster
from .sandbox import (BUILD_TIMEOUT_SECONDS, TIMEOUT_SECONDS, TOOLS, beside_hearthd, ensure,
                      ensure_equal, run)

ETCD_CLIENT_VERSION = "0.21.1"
NO_ALARMS = "a client cannot activate an alarm"
# etcetra's source package lacks the fixture that its tests use.
ETCETRA_FIXTURE = """
import etcetra, pytest

@pytest.fixture
async def etcd():
    client = etcetra.EtcdClient(etcetra.HostPortPair("127.0.0.1", 2379))
    async with client.connect() as connection:
        await connection.delete_prefix("/")
    return client
"""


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


def run_suite(sandbox, *command, user=None, **options):
    """Returns the output of a suite, which expects a single node at etcd's default address."""
    # The crate's Auth tests expect an existing user, and tokens that expire within four seconds.
    flags = ["--auth-token-ttl=2"] if user and sandbox.options.store == "etcd" else []
    with open(TOOLS / "etcd-port.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        cluster = Cluster(sandbox, first_endpoint="127.0.0.1:2379", nodes=[0], flags=flags)
        try:
            if user:
                cluster.etcdctl("user", "add", user)
                cluster.etcdctl("user", "grant-role", user.split(":")[0], "root")
            return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                                  text=True, **options).stdout
        finally:
            cluster.kill(0)


def check_results(sandbox, output, results, total, admitted):
    """`results` has pairs of a name and its success. `admitted` has the failing names by reason."""
    admitted = admitted if sandbox.options.store == "hearth" else {}
    sandbox.write("suite.log", output)
    ensure_equal("failed tests", sorted(" ".join(admitted.values()).split()),
                 sorted(name for name, passed in results if not passed))
    ensure_equal("tests that ran", total, len(results))
    for reason, names in admitted.items():
        print(f"admitted {names}: {reason}")
    sandbox.passed(f"{sum(passed for _, passed in results)} of {total} tests")


def python_suite(sandbox, name, version, total, admitted, conftest=None):
    # The libraries need different versions of gRPC and pytest.
    environment, options = TOOLS / f"{name}-{version}", {"timeout": BUILD_TIMEOUT_SECONDS}
    pip, archive = environment / "bin/pip", environment / f"{name}-{version}.tar.gz"
    if not archive.exists():
        run(sys.executable, "-m", "venv", environment)
        run(pip, "install", f"{name}[test]=={version}", **options)
        run(pip, "download", "--no-deps", "--no-binary", name, "--dest", environment,
            f"{name}=={version}", **options)
    run("tar", "--extract", "--strip-components=1", "--file", archive, cwd=sandbox.directory)
    if conftest:
        sandbox.write("tests/conftest.py", conftest)
    report = sandbox.directory / "report.xml"
    output = run_suite(sandbox, environment / "bin/pytest", f"--junitxml={report}", "tests",
                       cwd=sandbox.directory, **options)
    ensure(report.exists(), output)
    results = [
        (test.get("name"), test.find("failure") is None and test.find("error") is None)
        for test in xml.etree.ElementTree.parse(report).iter("testcase")
        if test.find("skipped") is None
    ]
    check_results(sandbox, output, results, total, admitted)


def aetcd(sandbox):
    # Two more tests skip themselves, because they need a cluster that pifpaf started.
    python_suite(sandbox, "aetcd", "1.0.0", 91, {
        NO_ALARMS: "test_create_alarm_all_members test_create_alarm_specific_member "
                   "test_list_alarms test_disarm_alarm",
    })


def etcetra(sandbox):
    python_suite(sandbox, "etcetra", "0.1.19", 10, {}, ETCETRA_FIXTURE)


def etcd_client(sandbox):
    """Runs the tests of the published etcd-client crate, unmodified and with its own Cargo.lock."""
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

    output = run_suite(sandbox, *command, "--no-fail-fast", "--", "--test-threads=1",
                       user="root:rootpwd", **options)
    lines = re.findall(r"^test (\w+) \.\.\. (ok|FAILED)$", output, re.MULTILINE)
    check_results(sandbox, output, [(name, word == "ok") for name, word in lines], 26, {
        "login tokens do not expire": "test_auth_refresh_token "
                                      "test_auth_refresh_token_once_for_concurrent_calls",
    })
