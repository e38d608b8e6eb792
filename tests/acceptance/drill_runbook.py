"""Reads and runs the commands of the runbooks, for the fire drill."""

import os
import pathlib
import re
import select
import subprocess
import termios
import time

from etcd_scenarios.sandbox import ensure, kill, run

ROOT = pathlib.Path(__file__).resolve().parents[2]
# If both pages have a heading, the section for Compose applies.
PAGES = "".join((ROOT / f"docs/operations/{page}.md").read_text() for page in ("compose", "backups"))
PROJECT = os.environ["COMPOSE_PROJECT_NAME"]
COMMAND_TIMEOUT_SECONDS = 300


def shell(script):
    return run("bash", "-ec", script, cwd=ROOT, timeout=COMMAND_TIMEOUT_SECONDS)


def section(heading):
    return PAGES.split(f"\n## {heading}\n")[1].split("\n## ")[0]


def commands(heading, block=0):
    return re.findall("```sh\n(.*?)```", section(heading), re.S)[block]


def compute_nodes():
    return shell(f"docker ps --all --quiet --filter name=^{PROJECT}-compute-").split()


def follow(heading, block=0, answer="y", fails_with=None, cwd=ROOT, **variables):
    """Pastes a block of a runbook, checks its result, and returns its output."""
    before = compute_nodes()
    ensure(before, "the drill needs a compute-only node")
    settings = {"COMPOSE_FILE": f"{ROOT}/{os.environ['COMPOSE_FILE']}", "NO_COLOR": "1"}
    preparation = commands("Prepare the shell")
    statuses, output = paste(
        preparation + commands(heading, block), answer, cwd, os.environ | settings | variables
    )
    # The shell would run a second command even if the first had failed.
    *earlier, status = statuses[preparation.count("\n"):]
    ensure(not any(earlier), f"{heading}: the block must be one command; join its steps with &&")
    is_expected = status != "0" and fails_with in output if fails_with else status == "0"
    ensure(is_expected, f"{heading}: exit status {status}\n{output[-8000:]}")
    ensure(compute_nodes() == before, f"{heading}: a compute-only node was removed")
    return output


def paste(script, answer, cwd, environment):
    """Sends all lines at once to an interactive shell, and gives `answer` to each question.

    Returns the exit status after each line, which is empty within a command, and the output.
    """
    terminal, device = os.openpty()
    # An echo of the script could be mistaken for its output.
    modes = termios.tcgetattr(device)
    modes[3] &= ~termios.ECHO
    termios.tcsetattr(device, termios.TCSANOW, modes)
    process = subprocess.Popen(
        ["setsid", "--ctty", "bash", "--norc", "--noediting", "-i"],
        stdin=device, stdout=device, stderr=device, cwd=cwd,
        env=environment | {"PS1": "<prompt $?>\n", "PS2": "<prompt >\n", "HISTFILE": ""},
    )
    output, answers, deadline = "", 0, time.monotonic() + COMMAND_TIMEOUT_SECONDS
    try:
        os.write(terminal, script.encode())
        while len(statuses := re.findall(r"<prompt (\d*)>", output)[1:]) < script.count("\n"):
            context = f"{script}\n{output[-8000:]}"
            ensure(process.poll() is None, f"the shell has exited: {context}")
            ensure(time.monotonic() < deadline, f"a command hangs or consumed a line: {context}")
            if select.select([terminal], [], [], 1)[0]:
                output += os.read(terminal, 65536).decode(errors="replace")
            if output.count("[y/N]") > answers:
                answers += 1
                os.write(terminal, f"{answer}\n".encode())
        return statuses, output
    finally:
        kill(process)
        os.close(device)
        os.close(terminal)
