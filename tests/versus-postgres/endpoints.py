"""Compares the four endpoints of hearthd with those of two Python services on PostgreSQL."""

import os
import subprocess
import sys
from argparse import Namespace
from pathlib import Path

from measurement import (
    HEADINGS,
    cells,
    measure_in_turns,
    print_header,
    print_row,
    ratio,
)
from services import Postgres, Service, call, seed_ages, start_hearthd, wait_for_route
from testbed import HERE, TARGET, Testbed, find_postgres

SOURCES = HERE / "python_services"
ROUTES = ["cpu", "local_program", "age-put", "age-get"]
SCHEMA = """
create table age (id bigint generated always as identity, name text not null, age int not null);
create index on age (name, id)
"""


def build_release() -> Path:
    """Builds hearthd as it ships, with its allocator and its profile, and returns the directory."""
    programs = [f"--bin={name}" for name in ("hearthd", "very_important_value", "bench")]
    command = ["cargo", "build", "--release", "--locked", "--workspace", *programs]
    subprocess.run([*command, "--features=hearthdb-testkit/programs"], cwd=HERE.parents[1], check=True)
    return HERE.parents[1] / "target/release"


def install_python_packages() -> Path:
    """Returns the interpreter that has them."""
    python = TARGET / "python/bin/python"
    subprocess.run([sys.executable, "-m", "venv", TARGET / "python"], check=True)
    install = ["-m", "pip", "install", "--quiet", "--requirement", SOURCES / "requirements.txt"]
    subprocess.run([python, *install], check=True)
    return python


def start_python_service(bed: Testbed, python: Path, name: str, postgres: Postgres) -> Service:
    postgres.query(SCHEMA)
    server = dict(pair.split("=") for pair in postgres.connection.split())
    bed.environment["DATABASE"] = "postgresql://{user}@{host}:{port}/{dbname}".format_map(server)
    address = bed.address()
    process = bed.start(name, python, "-B", SOURCES / f"{name}.py", address)
    wait_for_route([address], "/age/nobody")
    return Service(bed, f"Python, {name}", [address], [process.pid, *postgres.pids])


def endpoints(bed: Testbed, options: Namespace) -> list[Service]:
    python = install_python_packages()
    postgres_programs = options.postgres or find_postgres()
    # All three services run the bundled program, which finds its lock file.
    lock = bed.write("lock", "")
    bed.environment["PROGRAM"] = str(bed.programs / "very_important_value")
    bed.environment["VERY_IMPORTANT_LOCK"] = str(lock)
    flags = ["--compute-cpu-pool=0", f"--compute-local-program-env=VERY_IMPORTANT_LOCK={lock}"]
    hearth = start_hearthd(bed, flags)
    original = start_python_service(bed, python, "original", Postgres(bed, postgres_programs, 0))
    tuned = start_python_service(bed, python, "tuned", Postgres(bed, postgres_programs, 2))
    sides = [hearth, original, tuned]
    for side in sides:
        seed_ages(side)
        # The mean is five million, and the standard deviation under 10,000.
        if abs(call(side.addresses[0], "/cpu") - 5_000_000) > 100_000:
            raise RuntimeError(f"{side.name} returns a wrong sum")
    # Otherwise, the kernel writes the new files back during a measurement.
    os.sync()

    print_header(["route", "service"], ["Hearth's rate ÷ this", *HEADINGS])
    for route in ROUTES:
        results = measure_in_turns([(side, route) for side in sides], options)
        for side, result in zip(sides, results, strict=True):
            print_row(route, side.name, f"{ratio(results[0], result, 'rate'):.2f}", *cells(result))
    return sides
