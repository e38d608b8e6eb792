"""`hearth sql` with the real DuckDB: its types, its refusals, and what it leaves behind."""

import csv
import io
import json
import pathlib
import signal
import subprocess
from typing import Any

from .sandbox import TIMEOUT_SECONDS, beside_hearthd, ensure, ensure_equal, wait_until


def put_table(shell, name, rows, **entry):
    """Stores the JSON texts `rows` as they are, under the keys 1, 2 and so on."""
    shell.request("PUT", f"/v1/kv/hearth/tables/{name}/", json={"key": ["integer"], "columns": []} | entry)
    for first in range(0, len(rows), 1000):
        page = enumerate(rows[first : first + 1000], first + 1)
        puts = [{"op": "put", "key": f"{name}/{number:020}", "text": row} for number, row in page]
        shell.request("POST", "/v1/txn", json={"then": puts})


def answer(shell, statement, *options):
    return list(csv.reader(io.StringIO(shell.hearth("sql", "--csv", *options, statement))))[1:]


def refuses(shell, reason, statement, *options):
    error = shell.hearth("sql", *options, "--", statement, status=1)
    ensure(reason in error, f"{statement}: {error}")


def exact_values(shell):
    """every type reaches DuckDB and comes back without loss"""
    # The type in the catalog, the stored JSON, and the text of the result.
    cases = [
        ("unsigned", "18446744073709551615", "18446744073709551615"),
        ("unsigned", str(2**128 - 1), str(2**128 - 1)),
        ("decimal", '"0.12345678901234567890123456789012345678"', "0.12345678901234567890123456789012345678"),
        ("decimal", "-1.50e-3", "-0.00150"),
        ("unknown", "9007199254740993.10", "9007199254740993.10"),
        ("float", "0.30000000000000004", "0.30000000000000004"),
        ("float", '"Infinity"', "Infinity"),
        ("time", '"2027-01-09T13:00:00.123456789+01:00[Europe/Berlin]"', "2027-01-09 12:00:00.123456789+00"),
        ("time", '"1969-12-31T23:59:59.999999"', "1969-12-31 23:59:59.999999+00"),
        ("time", '"-0043-03-15"', "0044-03-15 (BC)"),
        ("time", '"infinity"', "infinity"),
        ("bytes", '"AP8Q"', r"\x00ff10"),
        ("bytes", '""', r"\x"),
        ("text", json.dumps('a,"b"\\ \n\\.\n1,"é"'), 'a,"b"\\ \n\\.\n1,"é"'),
        ("text", '""', ""),
        ("json", '{"a":0.1234567890123456789012}', '{"a":0.1234567890123456789012}'),
        ("json", '"1"', '"1"'),
    ]
    types = {f"c{at:02}": {"type": case[0]} for at, case in enumerate(cases)}
    row = ",".join(f'"{name}":{case[1]}' for name, case in zip(types, cases))
    put_table(shell, "exact", ["{" + row + "}"], columns=list(types), types=types)
    ensure_equal("the row", [["1", *(case[2] for case in cases)]], answer(shell, "FROM exact"))
    ensure_equal("the nulls", [["0"]], answer(shell, "SELECT count(*) FROM exact WHERE c14 IS NULL"))

    put_table(shell, "blank", [], columns=["n"], types={"n": {"type": "decimal"}})
    ensure_equal("an empty table", [["0", ""]], answer(shell, "SELECT count(*), sum(n) FROM blank"))
    put_table(shell, "late", ['{"a":"x","n":1}'] * 1500 + ['{"a":2,"n":0.005,"b":true}'])
    query = "SELECT count(b), sum(n), count(*) FILTER (json_type(a) = 'VARCHAR') FROM late"
    ensure_equal("columns that change late", [["1", "1500.005", "1500"]], answer(shell, query))
    shell.request("PUT", "/v1/kv/binary", data=b"\xff\x00")
    query = "SELECT value, binary_value FROM kv WHERE key = 'binary'"
    ensure_equal("a binary value", [{"value": None, "binary_value": r"\xff00"}], shell.rows("sql", query))


def refused_columns(shell):
    """a column that would give a wrong answer fails only the queries that use it"""
    rows = ['{"n":1,"wide":1e30}', '{"n":"two","wide":1e-30,"is_banned":true}']
    types = {"n": {"type": "integer"}}
    put_table(shell, "member", rows, columns=["n", "wide", "is_banned"], types=types, has_application=True)
    ensure_equal("the count", [["2"]], answer(shell, "SELECT count(*) FROM member"))
    allowed = "SELECT count(*) FROM member WHERE NOT coalesce(is_banned, false)"
    for reason, statement in [
        ("member.is_banned is missing from the row member 1", allowed),
        ("member.is_banned is missing", "SELECT count(*) FROM member WHERE is_banned IS NULL"),
        ("member.n is not of its type integer in the row member 2", "SELECT count(n) FROM member"),
        ("member.wide needs more than the 38 digits", "SELECT id FROM member ORDER BY wide"),
    ]:
        refuses(shell, reason, statement)
    refuses(shell, "the column member.", "SELECT count(*) FROM member", "--save=member.duckdb")
    ensure(not (shell.directory / "member.duckdb").exists(), "an incomplete file was saved")
    ensure_equal("with nulls", [["1"]], answer(shell, allowed, "--missing-as-null"))
    ensure_equal("as text", [["1"], ["two"]], answer(shell, "SELECT n FROM member", "--as-text=n"))


def unnamed_columns(shell: Any) -> None:
    """only the columns that a statement uses are copied, even if it does not name them"""
    put_table(shell, "pet", ['{"Name":"rex","age":3,"name":"Rex","home":{"city":"Oslo"}}'])
    put_table(shell, "vet", ['{"age":3,"fee":9}'])
    row = '{"id":1,"age":3,"fee":9}'
    for statement, expected in [
        ("SELECT count(*) FROM pet", "1"),
        ("SELECT p.AGE FROM pet p", "3"),
        ("SELECT name_2 FROM pet", "Rex"),
        ("SELECT home.city ->> '$' FROM pet", "Oslo"),
        ("SELECT name.upper() FROM pet", "REX"),
        ("SELECT fee FROM pet JOIN vet USING (age)", "9"),
        ("SELECT fee FROM pet NATURAL JOIN vet", "9"),
        ("SELECT #3 FROM vet", "9"),
        ("SELECT c FROM vet AS v (a, b, c)", "9"),
        ("SELECT max(COLUMNS('fe+')) FROM vet", "9"),
        ("SELECT to_json(vet) FROM vet", row),
        ("SELECT v.to_json() FROM vet v", row),
        ('SELECT "9" FROM vet PIVOT (count(id) FOR fee IN (9))', "1"),
    ]:
        ensure_equal(statement, [[expected]], answer(shell, statement))


def only_queries(shell):
    """nothing but a query runs, and stored names and values stay data"""
    target = shell.directory / "written"
    name = f'x" FROM range(1);\n.once {target}\nSELECT \'$$ --'
    put_table(shell, "odd", [json.dumps({name: f"');\n.once {target}\n", "": "=1+1", "=2+2": -5, "a\u00a0b": "@x"})])
    header, row = csv.reader(io.StringIO(shell.hearth("sql", "--csv", "FROM odd")))
    ensure_equal("the names", ["id", name.replace("\n", r"\n"), "_", "'=2+2", "a\u00a0b"], header)
    ensure_equal("the values", ["1", f"');\n.once {target}\n", "'=1+1", "-5", "'@x"], row)

    for statement in [
        "DELETE FROM odd",
        "SELECT 1; CREATE TABLE t (a int)",
        "WITH gone AS (DELETE FROM odd RETURNING id) FROM gone",
        f"COPY (SELECT 1) TO '{target}'",
        f"ATTACH '{target}'",
        f"EXPORT DATABASE '{target}'",
        "EXPLAIN ANALYZE DELETE FROM odd",
        "INSTALL json",
        "LOAD json",
        "SET threads = 1",
    ]:
        refuses(shell, "read-only", statement)
    for reason, statement in [
        ("unknown command", f".once {target}"),
        ("line 2: syntax error", f"SELECT 1;\n.once {target}\nSELECT 2"),
        ("no table function read_text", f"FROM read_text('{target}')"),
        ("no table function query", "FROM query('SELECT 1')"),
        ("does not exist", f"FROM '{target}.csv'"),
        ("does not exist", "FROM information_schema.tables"),
        (".tables", "SHOW TABLES"),
        ("line 3: Referenced column", "SELECT 1;\n\nSELECT misspelt FROM odd"),
    ]:
        refuses(shell, reason, statement)
    ensure(not target.exists(), "a file was written")

    script = "\ufeff-- é;\r\nSELECT ';' AS a;;\r\nWITH ages AS (FROM range(2)) SELECT count(*) AS b FROM ages"
    printed = shell.hearth("sql", "--revision=1", "-o", "json", stdin=script)
    ensure_equal("a script", '{"a":";"}\n{"b":2}\n', printed)
    ensure_equal("a prefix", [["1"]], answer(shell, 'WITH odd AS (FROM main."odd/") SELECT count(*) FROM odd'))
    ensure_equal("a deep query", [["300"]], answer(shell, "SELECT " + " + ".join(["id"] * 300) + " FROM odd"))


def large_results(shell: Any) -> None:
    """a result streams in its order, in bounded memory, and a lack of memory is named"""
    statement = "SELECT range, repeat('x', 1000 + range % 2) FROM range(100000000000000)"
    with subprocess.Popen(["hearth", "sql", "--csv", statement], env=shell.environment, stdout=subprocess.PIPE) as process:
        try:
            lines = zip(range(-1, 450_000), process.stdout)
            ensure_equal("the rows", 450_000, sum(line.startswith(b"%d," % number) for number, line in lines))
            processes, peaks_kib = [process.pid], []
            for pid in processes:
                for children in pathlib.Path(f"/proc/{pid}/task").glob("*/children"):
                    processes += children.read_text().split()
                peaks_kib.append(int(pathlib.Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]))
            ensure(len(peaks_kib) > 2 and max(peaks_kib) < 400_000, f"the peaks in KiB: {peaks_kib}")
        finally:
            process.kill()
    descending = answer(shell, "FROM range(150000) ORDER BY range DESC")
    ensure(descending == [[str(number)] for number in reversed(range(150_000))], "the order is lost")
    refuses(shell, "duckdb ran out of memory", "SELECT list(repeat('x', 1000 + range % 2)) FROM range(2000000)")


def leaves_nothing(shell):
    """a killed query leaves no file and no process, and without DuckDB only statements fail"""
    temporary = shell.directory / "temporary"
    temporary.mkdir()

    def users():
        def is_user(process):
            try:
                return temporary in (process / "cwd").readlink().parents
            except OSError:
                return False

        return list(filter(is_user, pathlib.Path("/proc").glob("[0-9]*")))

    environment = shell.environment | {"TMPDIR": str(temporary)}
    command = "hearth", "sql", "SELECT 1 FROM odd; SELECT max(hash(range)) FROM range(100000000000000)"
    for number in signal.SIGINT, signal.SIGKILL:
        with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as process:
            try:
                ensure(process.stdout.readline() and users(), "DuckDB does not run")
            finally:
                process.send_signal(number)
        wait_until("the cleanup", lambda: not users() and not any(temporary.iterdir()))

    def without_duckdb(*arguments):
        command = beside_hearthd("hearth"), *arguments
        bare = environment | {"PATH": str(temporary)}
        return subprocess.run(command, env=bare, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)

    result = without_duckdb("sql", "SELECT 1")
    ensure(result.returncode == 1 and "pipx install duckdb-cli" in result.stderr, result.stderr)
    ensure_equal("the export", 0, without_duckdb("table", "export", "odd", "--output=json").returncode)
    ensure_equal("the files", [], list(temporary.iterdir()))


TESTS = exact_values, refused_columns, unnamed_columns, only_queries, large_results, leaves_nothing
