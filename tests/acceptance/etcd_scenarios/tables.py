"""`hearth table` and `hearth sql`: a schema goes from PostgreSQL to Hearth and back, with the commands
of the guide, and reporting queries get the same answers in both. The PG* variables select the server."""

import csv
import io
import json
import os
import pathlib
import pty
import re
import select
import signal
import subprocess
import threading

import duckdb
import requests

from . import sql, sql_answers, table_files
from .patroni import POSTGRES
from .sandbox import TIMEOUT_SECONDS, beside_hearthd, ensure, ensure_equal, run, wait_until

HERE = pathlib.Path(__file__).resolve().parent
GUIDE = HERE.parents[2] / "docs/applications/import-and-export.md"
TABLES = "customer", "payment", "stock"
# Each query, or a pair of PostgreSQL's and DuckDB's.
QUERIES = [
    ("SELECT to_char(paid_at AT TIME ZONE 'UTC', 'YYYY-MM'), sum(amount) FROM payment GROUP BY 1 ORDER BY 1",
     "SELECT strftime(paid_at, '%Y-%m'), sum(amount) FROM payment GROUP BY 1 ORDER BY 1"),
    """SELECT name, count(*), sum(amount) FROM customer JOIN payment USING (customer_id)
       GROUP BY name ORDER BY 3 DESC LIMIT 10""",
    """SELECT country, count(*), count(avatar) FROM customer c
       WHERE active AND NOT EXISTS (SELECT 1 FROM payment p WHERE p.customer_id = c.customer_id)
       GROUP BY country ORDER BY country NULLS LAST""",
    "SELECT avg(amount), min(amount), max(amount), sum(amount / 8), count(refunded_at) FROM payment",
    """SELECT payment_id, sum(amount) OVER (ORDER BY payment_id) FROM payment WHERE customer_id = '1'
       ORDER BY payment_id""",
    ("SELECT tag, count(*) FROM customer, unnest(tags) tag GROUP BY 1 ORDER BY 1",
     "SELECT tag, count(*) FROM customer, unnest(tags::varchar[]) t(tag) GROUP BY 1 ORDER BY 1"),
    """SELECT customer.customer ->> 'plan', sum(CAST(customer.customer ->> 'seats' AS int)) FROM customer
       WHERE customer_id <= 200 GROUP BY 1 ORDER BY 1""",
    """SELECT warehouse, count(DISTINCT product), sum(quantity), count(*) FILTER (WHERE quantity IS NULL)
       FROM stock WHERE day BETWEEN '2026-01-03' AND '2026-01-08' GROUP BY 1 ORDER BY 1""",
    "SELECT avg(extract(epoch FROM refunded_at - paid_at)) FROM payment WHERE paid_at >= '2026-11-30 12:00:00Z'",
    """WITH totals AS (SELECT customer_id, sum(amount) AS total FROM payment GROUP BY 1 HAVING count(*) > 15)
       SELECT country, rank() OVER (ORDER BY avg(total) DESC), avg(total)
       FROM totals LEFT JOIN customer USING (customer_id) GROUP BY country ORDER BY 2""",
]


class Shell:
    """Runs `hearth`, `psql` and `sqlite3` in a directory of the sandbox."""

    def __init__(self, sandbox, cluster):
        self.directory = sandbox.directory / "tables"
        self.directory.mkdir()
        self.url = f"http://{cluster.http[0]}"
        self.environment = os.environ | {
            "PATH": f"{beside_hearthd('hearth').parent}:{POSTGRES}:{os.environ['PATH']}",
            "HEARTH_ENDPOINTS": ",".join(cluster.http),
            "HEARTH_TIMEOUT": "60s",
            # The guide must not depend on the client's time zone.
            "PGTZ": "Europe/Berlin",
        }

    def run(self, *command, **options):
        return run(*command, env=self.environment, cwd=self.directory, **options)

    def hearth(self, *arguments, **options):
        return self.run("hearth", *arguments, **options)

    def psql(self, query, *flags):
        return self.run("psql", "-XAtq", "-v", "ON_ERROR_STOP=1", *flags, "-c", query)

    def rows(self, *arguments):
        lines = self.hearth(*arguments, "-o", "json").splitlines()
        return [json.loads(line, parse_float=str) for line in lines]

    def follow(self, heading):
        """Runs the commands of a section of the guide."""
        section = GUIDE.read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
        blocks = re.findall(r"```bash\n(.*?)```", section, re.DOTALL)
        ensure(blocks, f"{heading} has no commands")
        return self.run("bash", "-euo", "pipefail", "-c", "\n".join(blocks))

    def call(self, function, *arguments):
        """Runs a shell function of the guide."""
        definition = re.search(rf"^{function}\(\) {{.*?^}}", GUIDE.read_text(), re.DOTALL | re.MULTILINE)[0]
        return self.run("bash", "-euc", f'{definition}; {function} "$@"', "bash", *arguments)

    def request(self, method, path, **options):
        response = requests.request(method, self.url + path, timeout=TIMEOUT_SECONDS, **options)
        response.raise_for_status()
        return response


def round_trip(shell):
    """a schema goes from PostgreSQL to Hearth and back, equal"""
    def contents():
        return {it: shell.psql(f"SELECT (t.*)::text FROM {it} t ORDER BY 1") for it in TABLES}

    shell.psql((HERE / "tables.sql").read_text())
    before = contents()
    shell.follow("Move in from PostgreSQL")
    ensure_equal("the sequence", "203", shell.hearth("kv", "get", "sequences/customer").strip())
    shell.hearth("kv", "put", "sequences/customer", "210")
    shell.psql(f"TRUNCATE {', '.join(TABLES)} RESTART IDENTITY")
    shell.follow("Move out to PostgreSQL")
    for table, rows in contents().items():
        for old, new in zip(before[table].splitlines(), rows.splitlines(), strict=True):
            ensure_equal(table, old, new)
    ensure_equal("the next ID", "211\n", shell.psql("SELECT nextval('customer_customer_id_seq')"))


def reports(shell):
    """ten reporting queries give the same answers in both"""
    def rounded(text):
        def cell(it):
            return round(float(it), 6) if re.fullmatch(r"-?\d+\.\d+|-?\d{1,9}", it) else it
        return [list(map(cell, row)) for row in csv.reader(io.StringIO(text))][1:]

    for query in QUERIES:
        theirs, ours = query if isinstance(query, tuple) else (query, query)
        expected = rounded(shell.run("psql", "-X", "--csv", "-c", theirs))
        ensure(any(expected[0]), f"{theirs} has no result")
        ensure_equal(ours, expected, rounded(shell.hearth("sql", "--csv", ours)))


def other_readers(shell):
    """DuckDB and sqlite3 read the exports, and DuckDB the saved database"""
    shell.follow("Analyse elsewhere")
    query = "SELECT count(*), round(sum(CAST(amount AS decimal(12, 2))) * 100), count(nullif(refunded_at::text, '')) FROM {}"
    expected = [float(it) for it in shell.psql(query.format("payment")).split("|")]
    for name in "payment.csv", "payment.jsonl":
        [result] = duckdb.sql(query.format(f"'{shell.directory / name}'")).fetchall()
        ensure_equal(f"DuckDB on {name}", expected, list(result))
    with duckdb.connect(shell.directory / "shop.duckdb", read_only=True) as saved:
        ensure_equal("the saved database", expected, list(saved.sql(query.format("payment")).fetchall()[0]))
    ensure_equal("its mode", 0o600, (shell.directory / "shop.duckdb").stat().st_mode & 0o777)
    query = query.replace("::text", "").format("payment")
    result = shell.run("sqlite3", ":memory:", ".import --csv payment.csv payment", query)
    ensure_equal("sqlite3", expected, [float(it) for it in result.split("|")])
    names = duckdb.sql(f"SELECT name FROM '{shell.directory}/customer.csv' WHERE customer_id = 202")
    ensure_equal("the text", 'a,"b"\\ \r\n\\.\né', names.fetchall()[0][0])
    ensure("exists" in shell.hearth("sql", "--save", "shop.duckdb", status=1), "a file was replaced")


def lookups(shell):
    """rows are found by plain keys and indexed values, and refused rows are reported"""
    [row] = shell.rows("table", "get", "customer", "201")
    ensure_equal("the balance", "12345678901234567890.123456789012345678900", row["balance"])
    ensure_equal("a warehouse", 50, len(shell.rows("table", "list", "stock", "Oslo")))
    ensure_equal("several pages", 2502, len(shell.rows("table", "list", "payment")))
    for index in "payment/:by:customer_id,paid_at::time", "customer/:unique:name":
        shell.hearth("index", "create", index)
    wait_until("the indexes", lambda: "building" not in shell.hearth("index", "list"))
    for arguments, condition in [
        (["customer_id=15"], "customer_id = 15"),
        (["customer_id=15", "paid_at", "--start=2026-06-01T02:00:00+02:00"],
         "customer_id = 15 AND paid_at >= '2026-06-01 00:00Z'"),
        (["customer_id", "--end=100"], "customer_id < 100"),
    ]:
        query = f"SELECT payment_id FROM payment WHERE {condition} ORDER BY customer_id, paid_at"
        found = [row["payment_id"] for row in shell.rows("table", "find", "payment", *arguments)]
        ensure_equal(condition, list(map(int, shell.psql(query).split())), found)

    names = "Customer 1", "new", "Customer 2"
    required = {"active": True, "joined": "2026-01-01"}
    lines = (json.dumps({"customer_id": 301 + at, "name": name} | required) for at, name in enumerate(names))
    error = shell.hearth("table", "import", "customer", "--primary-key=customer_id", "--overwrite",
                         stdin="\n".join(lines), status=1)
    ensure_equal(error, ["1", "3"], re.findall(r"line (\d):", error))
    ensure_equal("the valid row", 1, len(shell.rows("table", "find", "customer", "name=new")))


def corrections(shell):
    """a row is changed by column or deleted, and no command stores a wrong type or drops a column"""
    def refuses(reason, *arguments, **options):
        error = shell.hearth(*arguments, status=1, **options)
        ensure(reason in error, f"{arguments}: {error}")

    key = f"payment/{7:020}"
    shell.request("PUT", f"/v1/kv/{key}?ttl=1h", data='{"customer_id":1, "amount":2.50,"paid_at":"2026-01-01","newer":1.10}')
    printed = shell.hearth("table", "set", "payment", "7", "amount=3.10", "customer_id=1")
    ensure(printed.startswith("amount: 2.50 -> 3.10\npayment 7 updated"), printed)
    stored = shell.request("GET", f"/v1/kv/{key}")
    ensure_equal("the row", '{"customer_id":1,"amount":3.10,"paid_at":"2026-01-01","newer":1.10}', stored.text)
    ensure("hearth-expires-in" in stored.headers, "the TTL was lost")
    ensure("payment 7  amount: 2.50 -> 3.10" in shell.hearth("kv", "changes", key), "the key is not plain")
    ensure("refunded_at" not in shell.rows("table", "get", "payment", "7")[0], "a null was invented")

    refuses("amount must be a number", "table", "set", "payment", "7", "amount=many")
    refuses("amonut is not in the row", "table", "set", "payment", "7", "amonut=1")
    overwrite = "table", "import", "payment", "--primary-key=payment_id", "--overwrite"
    row = {"payment_id": 7, "customer_id": 1, "amount": 1, "paid_at": "2026-01-01"}
    refuses("would lose its columns newer", *overwrite, stdin=json.dumps(row))
    refuses("paid_at must be a time", *overwrite, stdin=json.dumps(row | {"paid_at": 5}))
    refuses("are required", *overwrite, stdin='{"payment_id":7,"amount":1}')
    refuses("no table has the prefix", "index", "create", "payment:by:amount")
    refuses("Remove ::time", "index", "create", "payment/:by:customer_id::time")
    refuses("has no field custmer", "index", "create", "payment/:by:custmer")
    refuses("Write paid_at::time", "index", "create", "payment/:by:paid_at")
    ensure_equal("the row", stored.text, shell.request("GET", f"/v1/kv/{key}").text)

    [deleted] = shell.rows("table", "delete", "payment", "7")
    shell.hearth("table", "get", "payment", "7", status=3)
    shell.hearth("kv", "revert", "payment/", "--revision", deleted["revision"], "--yes", "--save=undo")
    ensure_equal("the restored row", stored.text, shell.request("GET", f"/v1/kv/{key}").text)


def application_rows(shell):
    """the bytes, times and decimals of the common crates arrive in PostgreSQL unchanged"""
    noon = "2027-01-09 12:00:00.5Z"
    # The stored JSON, the type in the catalog, the type in PostgreSQL, and the value there.
    columns = {
        "blob": ("AP8Q", "bytes", "bytea", r"\x00ff10"),
        "vector": ([0, 255, 16], "bytes", "bytea", r"\x00ff10"),
        "chrono": ("2027-01-09T12:00:00.500Z", "time", "timestamptz", noon),
        "naive": ("2027-01-09T12:00:00.500", "time", "timestamp", noon),
        "jiff": ("2027-01-09T13:00:00.5+01:00[Europe/Berlin]", "time", "timestamptz", noon),
        "numbers": ([2027, 9, 6, 30, 0, 500_000_000, -5, -30, 0], "time", "timestamptz", noon),
        "readable": ("2027-01-09 12:00:00.5 +00:00:00", "time", "timestamptz", noon),
        "day": ([2027, 9], "time", "date", "2027-01-09"),
        "ancient": ("-0043-03-15T00:00:00Z", "time", "timestamptz", "0044-03-15 00:00Z BC"),
        "price": ("0.1234567890123456789012345678", "decimal", "numeric", "0.1234567890123456789012345678"),
    }
    types = {name: {"type": column[1]} for name, column in columns.items()}
    entry = {"key": ["string"], "columns": list(columns), "types": types}
    shell.request("PUT", "/v1/kv/hearth/tables/login/", json=entry)
    shell.request("PUT", "/v1/kv/login/a", json={name: column[0] for name, column in columns.items()})
    shell.psql(f"CREATE TABLE login (id text, {', '.join(f'{name} {it[2]}' for name, it in columns.items())})")
    shell.call("move_out", "login")
    for name, column in columns.items():
        ensure_equal(name, "t\n", shell.psql(f"SELECT {name} = '{column[3]}' FROM login"))
    query = "SELECT epoch_ms(jiff) AS a, epoch_ms(numbers) AS b, naive = readable AS c, octet_length(blob) AS d FROM login"
    ensure_equal("SQL", [{"a": 1799496000500, "b": 1799496000500, "c": True, "d": 3}], shell.rows("sql", query))


def snapshots(shell):
    """a query reads one revision of all tables, now, in the past, and from a backup"""
    for table in "debit", "credit":
        rows = "".join(f'{{"id":{number},"amount":0}}\n' for number in range(1500))
        shell.hearth("table", "import", table, "--primary-key=id", stdin=rows)
    is_done = threading.Event()

    def transfer(amount):
        keys = f"debit/{0:020}", f"debit/{1499:020}", f"credit/{1499:020}"
        puts = [{"op": "put", "key": key, "text": json.dumps({"amount": amount * factor})}
                for key, factor in zip(keys, (1, 1, 2))]
        return shell.request("POST", "/v1/txn", json={"then": puts}).json()["revision"]

    def keep_writing():
        for amount in range(2, 10**6):
            transfer(amount)
            shell.request("PUT", "/age", json={"name": "writer", "age": 1})
            if is_done.is_set():
                return

    first_revision = transfer(1)
    query = "SELECT (SELECT sum(amount) FROM debit) AS debit, (SELECT sum(amount) FROM credit) AS credit"
    with_ages = f"{query}, (SELECT count(*) FROM ages WHERE name = 'writer') AS ages"
    writer = threading.Thread(target=keep_writing)
    writer.start()
    try:
        for _ in range(3):
            [sums] = shell.rows("sql", with_ages)
            ensure(sums["debit"] == sums["credit"], f"a torn read: {sums}")
            ensure(sums["debit"] // 2 - sums["ages"] in (1, 2), f"the ages are of another time: {sums}")
    finally:
        is_done.set()
        writer.join()
    past = shell.rows("sql", "--revision", first_revision, query)
    ensure_equal("the past", [{"debit": 2, "credit": 2}], past)
    # A time includes only the changes up to a second before it.
    wait_until("--at", lambda: shell.rows("sql", "--at=now", query) == shell.rows("sql", query))

    everything = f"{with_ages}; SELECT * FROM ages; SELECT * FROM kv WHERE key LIKE 'own/%'; SELECT * FROM stock"
    shell.hearth("backup", "save", "shop.backup")
    from_backup = shell.rows("sql", "--endpoints=127.0.0.1:1", "--backup=shop.backup", everything)
    ensure_equal("the backup", shell.rows("sql", everything), from_backup)
    export = "table", "export", "customer"
    ensure_equal("its export", shell.hearth(*export), shell.hearth(*export, "--backup=shop.backup"))


def prompt(shell):
    """the prompt takes several lines, survives errors and Ctrl-C, and keeps its snapshot until .refresh"""
    terminal, device = pty.openpty()
    environment = shell.environment | {"TERM": "xterm"}
    process = subprocess.Popen(
        ["hearth", "sql"], stdin=device, stdout=device, stderr=device, env=environment
    )
    os.close(device)

    def enter(line, expected, end=r"hearth@\d+> "):
        os.write(terminal, line.encode())
        output = ""
        while not re.search(f"{expected}.*{end}", output, re.DOTALL):
            ensure(select.select([terminal], [], [], TIMEOUT_SECONDS)[0], f"no {expected} in {output!r}")
            output += os.read(terminal, 4096).decode(errors="replace")

    try:
        count = "SELECT count(*) + 7000\nFROM debit; -- two lines at once\n"
        enter("", "refresh")
        enter("DROP TABLE credit;\n", "read-only")
        shell.hearth("kv", "delete", f"debit/{7:020}")
        for line, expected in (count, "8500"), (".refresh\n", r"refresh\W"), (count, "8499"):
            enter(line, expected)
        endless = "SELECT 6000 + 1 FROM range(100000000000000);\n"
        enter(endless, "6001", "")
        process.send_signal(signal.SIGINT)
        enter("", "interrupted")
        enter(count, "8499")
        os.write(terminal, b"\x04")
        ensure_equal("the exit code", 0, process.wait(TIMEOUT_SECONDS))
    finally:
        process.kill()
        os.close(terminal)


def drops(shell):
    """a table is dropped with its indexes and its entry, and a prefix is deleted in pages"""
    lines = "".join(f'{{"id":{it},"n":{it}}}\n' for it in range(2500))
    for table in "event", "event_log":
        shell.hearth("table", "import", table, "--primary-key=id", stdin=lines)
    shell.hearth("index", "create", "event/:by:n", "--force")
    ensure("with 2500 rows and 1 index?" in shell.hearth("table", "drop", "event", status=2), "no prompt")
    ensure_equal("the result", [{"prefix": "event/", "rows": 2500, "indexes": 1}], shell.rows("table", "drop", "event", "--yes"))
    tables = {it["name"]: it["rows"] for it in shell.request("GET", "/v1/tables").json()["items"]}
    ensure_equal("the rows", [None, 2500], [tables.get("event"), tables["event_log"]])
    ensure_equal("the keys", [], shell.request("GET", "/v1/kv?prefix=event/").json()["items"])
    [deleted] = shell.rows("kv", "delete", "--prefix=event_log/", "--paged", "--yes")
    ensure_equal("the deleted keys", 2500, deleted["deleted"])


def check(sandbox, cluster):
    shell = Shell(sandbox, cluster)
    for test in round_trip, reports, other_readers, *table_files.TESTS, lookups, corrections, application_rows, sql_answers.check, *sql.TESTS, snapshots, prompt, drops:
        test(shell)
        sandbox.passed(test.__doc__)
