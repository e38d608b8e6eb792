"""Builds the programs, and owns the processes and files of a run."""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
TARGET = HERE.parents[1] / "target/versus-postgres"
POSTGRES_VERSION = "18.6"

sys.path.append(str(HERE.with_name("acceptance")))
from etcd_scenarios.sandbox import Sandbox, kill
from hearth_node import Node, initial_cluster


def build_programs():
    """Builds with the workspace's versions of the dependencies, and returns the directory."""
    shutil.copyfile(HERE.parents[1] / "Cargo.lock", HERE / "Cargo.lock")
    build = ["cargo", "build", "--release", "--target-dir", TARGET]
    subprocess.run(build, cwd=HERE, check=True)
    subprocess.run([*build, "-p", "hearthdb-testkit", "--bin", "bench"], cwd=HERE, check=True)
    return TARGET / "release"


def find_postgres():
    """Returns the directory of PostgreSQL's programs, from conda-forge or else from Debian."""
    prefix = TARGET / f"postgresql-{POSTGRES_VERSION}"
    if not (prefix / "bin/postgres").exists() and shutil.which("micromamba"):
        command = ["micromamba", "create", "--quiet", "--yes", "--prefix", prefix]
        command += ["--override-channels", "--channel", "conda-forge"]
        subprocess.run([*command, f"postgresql={POSTGRES_VERSION}"], stdout=sys.stderr, check=True)
    if (prefix / "bin/postgres").exists():
        return prefix / "bin"
    servers = list(Path("/usr/lib/postgresql").glob("*/bin/postgres"))
    if not servers:
        sys.exit("PostgreSQL was not found. Install it or micromamba, or pass --postgres")
    return max(servers, key=lambda path: float(path.parts[-3])).parent


class Testbed(Sandbox):
    """A sandbox with the programs, and with the environment of the servers that start next."""

    def __init__(self, programs):
        # /tmp is often in memory, where a flush costs nothing.
        parent = Path(os.environ.get("TMPDIR", "/var/tmp")).resolve()
        super().__init__("versus-postgres", None, parent)
        self.programs = Path(programs).resolve()
        self.directory.chmod(0o755)
        # For the error output of commands.
        self.errors = self.enter_context(open(self.directory / "commands.log", "a"))
        self.environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("HEARTH", "PG"))
        }
        self.servers = {}

    def preload(self, name, definition):
        """Compiles NAME.c with a macro, and preloads it in the processes that start from now on."""
        library = self.directory / f"{name}.so"
        command = ["cc", "-O2", "-shared", "-fPIC", f"-D{definition}"]
        subprocess.run([*command, "-o", library, HERE / f"{name}.c"], check=True)
        library.chmod(0o755)
        self.environment["LD_PRELOAD"] = str(library)

    def distant(self, address, round_trip_ms):
        """Returns an address that leads to `address`, with this round-trip time."""
        if not round_trip_ms:
            return address
        proxy = self.address()
        self.start("delay", self.programs / "delay", proxy, address, str(round_trip_ms))
        return proxy

    def addresses(self, count):
        return [self.address() for _ in range(count)]

    def start(self, name, *command, instance=0, user=None):
        # Linux may share the CPUs equally among sessions, which would change the results.
        process = super().start(
            name, *command, start_new_session=False, process_group=0, user=user,
            env=self.environment | {"VERSUS_INSTANCE": str(instance)},
        )
        self.servers[process.pid] = (process, name, instance)
        return process

    def start_nodes(self, program, flags_by_node, round_trip_ms=0):
        """Returns the process IDs and the API addresses of a ready cluster."""
        nodes = []
        for number, flags in enumerate(flags_by_node):
            api, peer = self.addresses(2)
            nodes.append(Node(self, f"n{number}", "--no-auth", *flags,
                              data_dir=f"data-{api.split(':')[1]}",
                              addresses=(api, None, peer), has_pools=True))
        initial_cluster(nodes, lambda peer: self.distant(peer, round_trip_ms))
        for number, node in enumerate(nodes):
            node.start(hearthd=self.programs / program, instance=number)
        for node in nodes:
            node.await_ready()
        return [node.process.pid for node in nodes], [node.http for node in nodes]

    def stop(self, pid):
        """Shuts a server down. Returns a function that starts it with the current environment."""
        process, name, instance = self.servers.pop(pid)
        process.terminate()
        process.wait()
        return lambda: self.start(name, *process.args, instance=instance).pid

    def kill(self, pid):
        kill(self.servers.pop(pid)[0])


def wait_until(event, check, timeout_seconds=60):
    """Repeats `check` while it returns False or cannot reach its server."""
    deadline, cause = time.monotonic() + timeout_seconds, None
    while time.monotonic() < deadline:
        try:
            if check() is not False:
                return
        except (OSError, subprocess.CalledProcessError) as error:
            cause = error
        time.sleep(0.2)
    raise RuntimeError(f"waited {timeout_seconds} s for {event}") from cause
