"""The same operations on PostgreSQL, with `psql` unless they name another client."""

import shutil
import subprocess
from contextlib import AbstractContextManager
from pathlib import Path

from services import Postgres, Service

from tables.dataset import GROUP_BY, INDEXES, Dataset, ensure_equal
from tables.meters import Figures, settle, stopwatch

TOTALS = "select count(*), sum(substr(slug, 6)::bigint), count(*) filter (where tag = '{}') from items"
JOB = """with job as (delete from jobs where id =
    (select id from jobs order by id limit 1 for update skip locked) returning id)
    insert into results select id from job"""
JOB_CLIENTS = 20


def psycopg_connection(connection: str) -> AbstractContextManager:
    """Imports psycopg only on demand."""
    import psycopg

    return psycopg.connect(connection, autocommit=True)


class PostgresTable:
    """The table `items` on a running PostgreSQL."""

    def __init__(self, postgres: Postgres, data: Dataset) -> None:
        self.postgres, self.data = postgres, data
        self.service = Service(postgres.bed, "PostgreSQL", [], postgres.pids)
        self.figures: Figures = {}
        self.tag: str | None = None
        self.directory = postgres.bed.directory / "client"
        self.directory.mkdir()
        self.output = self.directory / "output"

    def close(self) -> None:
        self.psql("drop table if exists items, puts, jobs, results", "checkpoint")
        shutil.rmtree(self.directory)

    def measured(self) -> AbstractContextManager[None]:
        settle(self.service)
        return stopwatch(self.service, self.figures)

    def run(self, program: str, *arguments: object) -> None:
        bed = self.postgres.bed
        with self.output.open("wb") as output:
            subprocess.run([self.postgres.programs / program, *map(str, arguments)], stdout=output,
                           stderr=bed.errors, cwd=self.directory, env=bed.environment, check=True)

    def psql(self, *statements: str | Path) -> None:
        """Runs statements, and files of them."""
        arguments = [f"--file={it}" if isinstance(it, Path) else f"--command={it}" for it in statements]
        self.run("psql", self.postgres.connection, "-XAtq", "-F,", "-vON_ERROR_STOP=1", *arguments)

    def measure(self, *statements: str | Path) -> bytes:
        with self.measured():
            self.psql(*statements)
        return self.output.read_bytes()

    def check_rows(self, tag: str) -> None:
        self.tag = tag
        self.data.check_totals(list(map(int, self.postgres.query(TOTALS.format(tag)).split("|"))))
        # Otherwise, the next operation would pay for this one's dead rows.
        self.psql("vacuum analyze items")

    def check_count(self, table: str, rows: int) -> None:
        ensure_equal(table, int(self.postgres.query(f"select count(*) from {table}")), rows)

    def prepare_empty(self) -> None:
        columns = ", ".join(f"{name} {kind}" for name, kind in self.data.columns.items())
        self.tag = None
        self.psql("drop table if exists items",
                  f"create table items ({columns}, primary key (id), unique (slug))",
                  "create index on items (topic)")

    def prepare_rows(self) -> None:
        if not self.tag:
            self.prepare_empty()
            self.psql(self.copy_in())
            self.check_rows("new")

    def copy_in(self) -> str:
        return rf"\copy items from '{self.data.csv}' csv header"

    def create_indexes(self, count: int) -> list[str]:
        return [f"create index if not exists extra_{number} on items ({fields})"
                for number, fields in enumerate(INDEXES[:count])]

    def drop_indexes(self) -> str:
        return "drop index if exists " + ", ".join(f"extra_{it}" for it in range(len(INDEXES)))

    def measure_update(self, tag: str) -> None:
        self.prepare_rows()
        self.measure(f"update items set tag = '{tag}'")
        self.check_rows(tag)

    def dump(self) -> None:
        self.run("pg_dump", "-Fc", "-Z0", "-f", "backup", "-t", "items", self.postgres.connection)

    # The operations, as in `OPERATIONS`.

    def import_csv(self) -> None:
        self.prepare_empty()
        self.measure(self.copy_in())
        self.check_rows("new")

    import_json = revert = import_csv

    def export(self) -> None:
        self.prepare_rows()
        self.data.check_output(self.measure("copy items to stdout csv header"))

    stream = export

    def kv_export(self) -> None:
        self.prepare_rows()
        self.data.check_output(self.measure("copy (select row_to_json(items) from items) to stdout"))

    http_list = kv_export

    def sql(self) -> None:
        self.prepare_rows()
        self.data.check_groups(self.measure(GROUP_BY))

    def find(self) -> None:
        self.prepare_rows()
        self.data.check_output(self.measure("select * from items where topic = 7"), 7)

    def backup(self) -> None:
        self.prepare_rows()
        with self.measured():
            self.dump()
        self.run("pg_restore", "-f-", "backup")
        self.data.check_output(self.output.read_bytes())

    def restore(self) -> None:
        self.prepare_rows()
        self.dump()
        self.psql("drop table items")
        with self.measured():
            self.run("pg_restore", "-d", self.postgres.connection, "backup")
        self.check_rows(self.tag)

    def python_list(self) -> None:
        self.prepare_rows()
        with psycopg_connection(self.postgres.connection) as client, self.measured():
            rows = client.execute("select row_to_json(items)::text from items").fetchall()
        self.data.check_output("".join(row for row, in rows).encode())

    def python_put(self) -> None:
        self.psql("create table puts (key text primary key, value text)")
        with psycopg_connection(self.postgres.connection) as client, self.measured():
            for number in range(self.data.puts):
                client.execute("insert into puts values (%s, %s)", (f"puts/{number}", "x" * 100))
        self.check_count("puts", self.data.puts)

    def jobs(self) -> None:
        self.psql(*(f"create table {it} (id bigint primary key)" for it in ("jobs", "results")))
        (self.directory / "job.sql").write_text(JOB)
        with self.measured():
            self.psql(f"insert into jobs select generate_series(1, {self.data.jobs})")
            self.run("pgbench", "-n", "-Mprepared", "-fjob.sql", f"-c{JOB_CLIENTS}",
                     f"-t{self.data.jobs // JOB_CLIENTS + 1}", self.postgres.connection)
        self.check_count("results", self.data.jobs)

    def index(self) -> None:
        self.prepare_rows()
        self.measure(*self.create_indexes(1))
        self.psql(self.drop_indexes())

    def index_drop(self) -> None:
        self.prepare_rows()
        self.psql(*self.create_indexes(1))
        self.measure("drop index extra_0")

    def eight_indexes(self) -> None:
        self.prepare_rows()
        self.measure(*self.create_indexes(len(INDEXES)))
        self.psql(self.drop_indexes())

    def for_each(self) -> None:
        self.measure_update("seen")

    def backfill(self) -> None:
        self.measure_update("filled")

    def delete(self) -> None:
        self.prepare_rows()
        self.measure("delete from items")
        self.check_count("items", 0)
        self.prepare_empty()

    paged_delete = delete

    def insert(self) -> None:
        self.prepare_empty()
        file = self.directory / "inserts.sql"
        with file.open("w") as statements:
            for lines in self.data.transactions():
                rows = f"json_populate_recordset(null::items, $$[{','.join(lines)}]$$)"
                statements.write(f"insert into items select * from {rows};\n")
        self.measure(file)
        self.check_rows("new")

    http_insert = insert

    def drop(self) -> None:
        self.prepare_rows()
        self.measure("drop table items")
        self.tag = None

    def add_member(self) -> None:
        self.prepare_rows()
        with self.measured():
            self.run("pg_basebackup", "-d", self.postgres.connection, "-Dstandby", "-cfast")
        self.run("pg_verifybackup", "--no-parse-wal", "standby")
