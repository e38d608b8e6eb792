"""Reads and runs the commands of the runbooks, for the fire drill."""

import contextlib
import os
import pathlib
import re
import select
import subprocess
import time

from etcd_scenarios.sandbox import ensure, kill, run

ROOT = pathlib.Path(__file__).resolve().parents[2]
RUNBOOK = (ROOT / "docs/runbooks/compose.md").read_text()
PAGES = RUNBOOK + (ROOT / "docs/runbooks/disaster-recovery.md").read_text()
PROJECT = os.environ["COMPOSE_PROJECT_NAME"]
COMMAND_TIMEOUT_SECONDS = 300


def shell(script):
    return run("bash", "-ec", script, cwd=ROOT, timeout=COMMAND_TIMEOUT_SECONDS)


def commands(heading, block=0):
    section = PAGES.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall("```sh\n(.*?)```", section, re.S)[block].replace("hearth_", f"{PROJECT}_")


def run_in_terminal(script, answer, **options):
    """Runs as an operator's shell would: without `set -e`, and with prompts, which get `answer`.

    Returns the exit status and the output.
    """
    terminal, device = os.openpty()
    process = subprocess.Popen(
        ["bash", "-c", script], stdin=device, stdout=device, stderr=device,
        start_new_session=True, **options,
    )
    os.close(device)
    output, answers, deadline = "", 0, time.monotonic() + COMMAND_TIMEOUT_SECONDS
    try:
        # Reading fails once all processes have closed the terminal.
        with contextlib.suppress(OSError):
            while True:
                ensure(time.monotonic() < deadline, f"timed out: {script}\n{output[-8000:]}")
                if select.select([terminal], [], [], 1)[0]:
                    output += os.read(terminal, 65536).decode(errors="replace")
                if output.count("[y/N]") > answers:
                    answers += 1
                    os.write(terminal, f"{answer}\n".encode())
        return process.wait(), output
    finally:
        kill(process)
        os.close(terminal)
