"""`hearth table import` with the files that Hearth, psql, sqlite3 and DuckDB write for one table."""

import json

import duckdb

from .sandbox import ensure, ensure_equal, wait_until

SCHEMA = r"""
CREATE TABLE "Order" (id bigserial PRIMARY KEY, zip text, quantity int, price numeric(30, 2),
  is_paid boolean, day date, paid_at timestamptz, buyer uuid, hash bytea, weight float8,
  details jsonb);
INSERT INTO "Order" VALUES
  (1, '007', 3, 1234567890123456789.10, true, '2027-01-02', '2027-01-02 10:00:00.25Z',
    '6f1c2a9e-0000-4000-8000-00000000000a', 'd41d8cd9', 0.1::float8 + 0.2, '{"a": [1.1, "é"]}'),
  (2, '', NULL, NULL, false, NULL, NULL, NULL, '\x00ff5c', NULL, NULL),
  (3, E'a,"b"\\;\né', -1, 19.90, NULL, '2027-12-31', '2027-12-31 23:30Z', NULL, NULL, 3, '[]');
"""
SETTINGS = {
    "bytea_output": "escape",
    "extra_float_digits": "-3",
    "DateStyle": "German",
    "quote_all_identifiers": "on",
    "client_encoding": "LATIN1",
}
DUCKDB_TYPES = {
    "id": "BIGINT", "zip": "VARCHAR", "quantity": "INTEGER", "price": "DECIMAL(30,2)",
    "is_paid": "BOOLEAN", "day": "DATE", "paid_at": "TIMESTAMPTZ", "buyer": "UUID",
    "hash": "VARCHAR", "weight": "DOUBLE", "details": "JSON",
}


def export(shell, table):
    return shell.hearth("table", "export", table, "-o", "json")


def any_settings(shell):
    """move_in takes a name that needs quotes, whatever the settings of PostgreSQL"""
    shell.psql(SCHEMA)
    for name, value in SETTINGS.items():
        shell.psql(f"ALTER ROLE postgres SET {name} = '{value}'")
    shell.call("move_in", "Order", "id")
    shell.psql("ALTER ROLE postgres RESET ALL")
    expected = {
        "zip": "007", "quantity": 3, "price": "1234567890123456789.10", "is_paid": True,
        "day": "2027-01-02", "paid_at": "2027-01-02T10:00:00.25Z",
        "buyer": "6f1c2a9e-0000-4000-8000-00000000000a", "hash": "ZDQxZDhjZDk=",
        "weight": 0.1 + 0.2, "details": {"a": [1.1, "é"]},
    }
    ensure_equal("the row", expected, shell.request("GET", f"/v1/kv/Order/{1:020}").json())


def write_files(shell):
    """Returns the options that each file needs."""
    def write(name, *command):
        (shell.directory / name).write_text(shell.run(*command))

    utc = "-q", "-c", "SET timezone = 'UTC'", "-c"
    select = 'SELECT * FROM "Order"'
    write("copy.csv", "psql", "-X", *utc, f"COPY ({select}) TO STDOUT CSV HEADER DELIMITER ';'")
    write("null.csv", "psql", "-X", "--csv", "-P", "null=NULL", *utc, select)
    write("agg.json", "psql", "-XAt", *utc, f"SELECT json_agg(t.*) FROM ({select}) t")

    write("hex.csv", "psql", "-X", "--csv", "-P", "null=NULL", *utc, """
        SELECT id, zip, quantity, price, is_paid::int, day, paid_at, upper(buyer::text) AS buyer,
          upper(encode(hash, 'hex')) AS hash, weight, details FROM "Order" """)
    columns = ", ".join(f"nullif({name}, 'NULL') AS {name}" for name in DUCKDB_TYPES)
    write("sqlite.csv", "sqlite3", "-csv", "-header", ":memory:", ".import hex.csv t",
          f"SELECT {columns} FROM t")

    database = duckdb.connect()
    database.sql("SET TimeZone = 'UTC'")
    rows = f"""SELECT * REPLACE (unhex(hash) AS hash)
        FROM read_csv('{shell.directory}/hex.csv', columns = {DUCKDB_TYPES}, nullstr = 'NULL')"""
    for name, options in ("duck.csv", "HEADER"), ("duck.jsonl", "FORMAT json"):
        database.sql(f"COPY ({rows}) TO '{shell.directory / name}' ({options})")
    return {
        "copy.csv": [], "null.csv": ["--null=NULL"], "agg.json": [], "sqlite.csv": ["--bytes=hex"],
        "duck.csv": ["--bytes=escape"], "duck.jsonl": ["--bytes=escape"],
    }


def other_programs(shell):
    """the files of psql, sqlite3 and DuckDB give the same rows, or name the option that they need"""
    expected = export(shell, "Order")
    for file, options in write_files(shell).items():
        table = file.replace(".", "_")
        command = "table", "import", table, file, "--primary-key=id", "--types=Order.types"
        for option in options:
            error = shell.hearth(*command, status=1)
            ensure(option.split("=")[0] in error, f"{file}: {error}")
        shell.hearth(*command, *options)
        ensure_equal(file, expected, export(shell, table))


def own_exports(shell):
    """every export imports again unchanged"""
    def stored(table):
        lines = shell.hearth("kv", "export", f"{table}/").splitlines()[1:-1]
        return [(it["key"].removeprefix(table), it["text"]) for it in map(json.loads, lines)]

    (shell.directory / "counts.csv").write_text('id,n\n"",1\n007,\n')
    shell.hearth("table", "import", "counts", "--primary-key=id", "--value=n", "--types=-",
                 "counts.csv", stdin="id,text\nn,int\n")
    shell.hearth("table", "import", "untyped", "--primary-key=id",
                 stdin='{"id":1,"Tag":"[1]","tag":[1]}{"id":2,"Tag":"a","tag":"a"}')
    arrays = "--array=tags,grid,events", "--jsonb=events"
    exports = [(table, options) for table in ("Order", "customer", "stock", "counts", "untyped")
               for options in ([], ["-o", "json"])]
    for number, (table, options) in enumerate([*exports, ("customer", arrays)]):
        copy, file = f"copy{number}", f"copy{number}.data"
        command = 'hearth table export "${@:2}" --save-types=saved.types >"$1"'
        shell.run("bash", "-c", command, "bash", file, table, *options)
        types = ["--types=saved.types"]
        if options is arrays:
            types = ["--types=customer.types", "--primary-key=customer_id"]
        shell.hearth("table", "import", copy, file, *types)
        ensure_equal(f"{table} {options}", stored(table), stored(copy))
    error = shell.hearth("table", "export", "untyped", "--primary-key=Tag", status=1)
    ensure("other names with --primary-key" in error, error)


def duplicates(shell):
    """only the rows that an index refuses are left out, and a repeated import keeps the others"""
    command = "table", "import", "seat", "--primary-key=id", "--skip-existing"
    shell.hearth(*command, stdin='{"id":0,"n":0}')
    shell.hearth("index", "create", "seat/:unique:n")
    wait_until("the index", lambda: "building" not in shell.hearth("index", "list"))
    refused = [1, 700, 701, 1200]
    rows = "id,n\n" + "".join(f"{it},{0 if it in refused else it}\n" for it in range(1, 1201))
    for _ in range(2):
        error = shell.hearth(*command, stdin=rows, status=1)
        lines = [it.split()[2] for it in error.splitlines() if "was refused" in it]
        ensure_equal(error, [f"{it + 1}:" for it in refused], lines)
        ensure_equal("the rows", "1197\n", shell.hearth("kv", "list", "--count", "seat/"))


def reverted_deletes(shell):
    """the delete of a table with a unique index is reverted, whether it was paged or atomic"""
    expected = export(shell, "seat")
    for number, options in enumerate([["--paged"], []]):
        revision = shell.request("GET", "/v1/tables").json()["revision"]
        shell.hearth("kv", "delete", "--prefix=seat/", "--yes", *options)
        ensure_equal("the deleted table", "", export(shell, "seat"))
        shell.hearth("kv", "revert", "seat/", f"--to={revision}", "--yes", f"--save=seat{number}")
        ensure_equal(f"the rows after {options}", expected, export(shell, "seat"))
    shell.hearth("kv", "revert", "--undo=seat1", "--yes", "--save=seat2")
    ensure_equal("the undone revert", "", export(shell, "seat"))


def many_pages(shell):
    """the first row gets a unique value although pages overlap, and a paged delete leaves no row"""
    shell.hearth("index", "create", "pass/:unique:n", "--force")
    wait_until("the index", lambda: "building" not in shell.hearth("index", "list"))
    # The first duplicate has its page refused, which the page with the second must not overtake.
    repeated = {18_500: 0, 19_500: 18_600}
    rows = "".join(f'{{"id":{it},"n":{repeated.get(it, it)}}}\n' for it in range(21_000))
    error = shell.hearth("table", "import", "pass", "--primary-key=id", stdin=rows, status=1)
    lines = [it.split()[2] for it in error.splitlines() if "was refused" in it]
    ensure_equal(error, [f"{it + 1}:" for it in repeated], lines)
    [dropped] = shell.rows("table", "drop", "pass", "--yes")
    ensure_equal("the dropped rows", 20_998, dropped["rows"])


TESTS = any_settings, other_programs, own_exports, duplicates, reverted_deletes, many_pages
