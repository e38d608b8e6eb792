"""Builds the programs, and owns the processes and files of a run."""

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
TARGET = HERE.parents[1] / "target/versus-postgres"
POSTGRES_VERSION = "18.6"


def build_programs():
    """Builds with the workspace's versions of the dependencies, and returns the directory."""
    shutil.copyfile(HERE.parents[1] / "Cargo.lock", HERE / "Cargo.lock")
    build = ["cargo", "build", "--release", "--target-dir", TARGET]
    subprocess.run(build, cwd=HERE, check=True)
    generator = "-p hearthdb-testkit -F programs --bin bench".split()
    subprocess.run([*build, *generator], cwd=HERE.parents[1], check=True)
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


class Testbed(contextlib.ExitStack):
    """A context whose processes are killed, and whose directory is deleted, when it ends."""

    def __init__(self, programs):
        super().__init__()
        self.programs = Path(programs).resolve()
        # /tmp is often in memory, where a flush costs nothing.
        parent = os.environ.get("TMPDIR", "/var/tmp")
        directory = tempfile.TemporaryDirectory(prefix="versus-postgres-", dir=parent)
        self.directory = Path(self.enter_context(directory)).resolve()
        self.directory.chmod(0o755)
        self.log = self.enter_context(open(self.directory / "log", "a"))
        self.environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("HEARTH", "PG"))
        }
        self.servers = {}
        # These are below the ephemeral ports, so no outgoing connection takes one.
        self.ports = iter(range(20_100, 30_000))

    def __exit__(self, kind, error, traceback):
        if isinstance(error, Exception):
            # The servers must stop even if the output is a closed pipe.
            with contextlib.suppress(OSError):
                log = (self.directory / "log").read_text(errors="replace")
                print(f"The servers' log ends with:\n{log[-4000:]}", file=sys.stderr)
        return super().__exit__(kind, error, traceback)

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
        [proxy] = self.free_addresses(1)
        self.start([self.programs / "delay", proxy, address, str(round_trip_ms)])
        return proxy

    def free_port(self):
        for port in self.ports:
            with socket.socket() as probe, contextlib.suppress(OSError):
                probe.bind(("127.0.0.1", port))
                return port
        raise RuntimeError("no port is free")

    def free_addresses(self, count):
        return [f"127.0.0.1:{self.free_port()}" for _ in range(count)]

    def start(self, command, instance=0, stop=signal.SIGKILL, user=None):
        """Starts a server, and returns its process ID."""
        process = subprocess.Popen(
            command,
            stdout=self.log,
            stderr=self.log,
            cwd=self.directory,
            env=self.environment | {"VERSUS_INSTANCE": str(instance)},
            user=user,
        )
        self.callback(process.wait)
        self.callback(process.send_signal, stop)
        self.servers[process.pid] = (process, instance)
        return process.pid

    def stop(self, pid):
        """Shuts a server down. Returns a function that starts it with the current environment."""
        process, instance = self.servers.pop(pid)
        process.terminate()
        process.wait()
        return lambda: self.start(process.args, instance)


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
