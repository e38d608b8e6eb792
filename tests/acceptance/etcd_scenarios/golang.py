"""Builds programs with etcd's Go sources. Go's cache makes an unchanged build take seconds."""

import fcntl
import os
import pathlib
import shutil

from .sandbox import BUILD_TIMEOUT_SECONDS, TOOLS, run

SOURCES = pathlib.Path(__file__).with_name("go")
PREFIX = TOOLS / "etcd-sources"
TESTS = PREFIX / "share/gocode/src/go.etcd.io/etcd/tests/integration"


def build(name, directory, command, *arguments):
    """Runs `go COMMAND` in the directory, and returns the path of the program."""
    program = PREFIX / "programs" / name
    # Concurrent scenarios share the installation.
    with open(TOOLS / "etcd-sources.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        run(TOOLS.parents[1] / ".ci/install-etcd-sources", timeout=BUILD_TIMEOUT_SECONDS)
        # Without modules, Go resolves the /v3 import paths only within etcd's own tree.
        shutil.copytree(SOURCES, TESTS, dirs_exist_ok=True)
        [root] = PREFIX.glob("lib/go-1.*")
        environment = os.environ | {
            "GOROOT": root, "GOPATH": PREFIX / "share/gocode", "GOCACHE": TOOLS / "go-cache",
            "GO111MODULE": "off", "CGO_ENABLED": "0", "GOFLAGS": "", "GOTOOLCHAIN": "local",
        }
        run(root / "bin/go", command, "-trimpath", "-gcflags=all=-dwarf=false", "-ldflags=-s -w",
            "-o", program, *arguments, cwd=directory, env=environment,
            timeout=BUILD_TIMEOUT_SECONDS)
    return program
