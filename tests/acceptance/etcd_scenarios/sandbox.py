"""The directory, address and processes of one scenario, and its assertions."""

import contextlib
import itertools
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback

TOOLS = pathlib.Path(__file__).resolve().parents[3] / "target/tools"
# Maximum wait for a condition or a command, allowing for slow machines.
TIMEOUT_SECONDS = 120
BUILD_TIMEOUT_SECONDS = 1800


class Failure(Exception):
    """A program did not behave as expected."""


def ensure(condition, text):
    if not condition:
        raise Failure(text)


def ensure_equal(description, expected, actual):
    ensure(expected == actual, f"{description}: expected {expected!r:.500}, got {actual!r:.500}")


def ensure_like_etcd(etcd, hearth):
    """Compares two dictionaries of observations, and reports every difference."""
    ensure(etcd == hearth, "the stores differ:" + "".join(
        f"\n{key}\n  etcd:   {etcd.get(key)!r:.500}\n  Hearth: {hearth.get(key)!r:.500}"
        for key in etcd | hearth if etcd.get(key) != hearth.get(key)
    ))


def wait_until(description, condition):
    """Returns the first true result of `condition`, which may fail until then."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        try:
            if last := condition():
                return last
        except (OSError, Failure) as error:
            last = error
        ensure(time.monotonic() < deadline, f"timed out waiting for {description}: {last!s:.500}")
        time.sleep(0.2)


def run(*command, stdin="", status=0, timeout=TIMEOUT_SECONDS, **options):
    """Returns the command's output, or its error output if `status` is not 0."""
    command = [str(part) for part in command]
    result = subprocess.run(
        command, input=stdin, capture_output=True, text=True, timeout=timeout, **options
    )
    ensure(
        result.returncode == status,
        f"{' '.join(command)} exited with {result.returncode}, expected {status}:\n"
        f"{result.stdout[-8000:]}{result.stderr[-8000:]}",
    )
    return result.stderr if status else result.stdout


def beside_hearthd(program):
    return pathlib.Path(os.environ["HEARTHD"]).absolute().with_name(program)


class Sandbox(contextlib.ExitStack):
    """Kills its processes on exit. After a failure, prints and keeps their logs."""

    def __init__(self, name, options, parent=None):
        super().__init__()
        self.name, self.options, self.started = name, options, time.monotonic()
        self.directory = pathlib.Path(tempfile.mkdtemp(prefix=f"hearth-{name}.", dir=parent))
        # With a loopback address per process and ports below the ephemeral range, nothing can take
        # the port of a stopped node.
        pid = os.getpid()
        self.host = f"127.{1 + (pid >> 16)}.{pid >> 8 & 255}.{pid & 255}"
        self.ports = itertools.count(23790)
        os.environ["no_proxy"] = f"{self.host},localhost,{os.environ.get('no_proxy', '')}"
        os.environ["NO_PROXY"] = os.environ["no_proxy"]
        # Exiting kills the processes. A handler also keeps them from inheriting an ignored SIGINT.
        for number in signal.SIGHUP, signal.SIGINT, signal.SIGTERM:
            signal.signal(number, lambda number, _: sys.exit(128 + number))

    def __exit__(self, kind, error, trace):
        failed = isinstance(error, Exception)
        if failed:
            report = []
            for log in sorted(self.directory.glob("*.log")):
                lines = log.read_text(errors="replace").splitlines()[-8:]
                report += [f"==> {log} <==", *(line[:400] for line in lines)]
            report += ["".join(traceback.format_exception(error)), f"{self.name}: FAILED"]
            # The processes must stop even if the output is a closed pipe.
            with contextlib.suppress(OSError):
                print("\n".join(report), file=sys.stderr, flush=True)
        # A second signal must not interrupt the cleanup.
        for number in signal.SIGHUP, signal.SIGINT, signal.SIGTERM:
            signal.signal(number, signal.SIG_IGN)
        super().__exit__(kind, error, trace)
        if failed:
            sys.exit(1)
        shutil.rmtree(self.directory)

    def address(self):
        return f"{self.host}:{next(self.ports)}"

    def start(self, name, *command, stdin=subprocess.DEVNULL, start_new_session=True, **options):
        """Starts a process that appends its output to the log `name`."""
        with open(self.directory / f"{name}.log", "ab") as log:
            process = subprocess.Popen(
                command, cwd=self.directory, stdin=stdin, stdout=log, stderr=log,
                start_new_session=start_new_session, **options,
            )
        self.callback(kill, process)
        return process

    def log(self, name):
        return (self.directory / f"{name}.log").read_text(errors="replace")

    def write(self, name, text):
        (self.directory / name).write_text(text)
        return self.directory / name

    def passed(self, text):
        print(f"PASS  {self.name}: {text} ({time.monotonic() - self.started:.0f} s)", flush=True)


def kill(process):
    """Kills a process that `Sandbox.start` started, with its process group."""
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
