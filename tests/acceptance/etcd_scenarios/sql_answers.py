"""`hearth sql` gives PostgreSQL's answer to each question in sql_answers.txt, or the one that DuckDB's dialect explains."""

import csv
import decimal
import io
import pathlib
import re

from .sandbox import ensure, ensure_equal

SCHEMA = """
CREATE TABLE sale (id int PRIMARY KEY, buyer int NOT NULL, price numeric(10, 2) NOT NULL, quantity int NOT NULL,
  total numeric(10, 2) NOT NULL, fee numeric NOT NULL, cents bigint NOT NULL, rate numeric NOT NULL, tip money NOT NULL,
  details jsonb NOT NULL, sold_at timestamptz NOT NULL, shipped_at timestamptz, day date NOT NULL, wait interval NOT NULL);
INSERT INTO sale
SELECT n, 1 + n % 9, price, 1 + n % 7, price * (1 + n % 7), 50 * (n % 3), 199 * n, n / 97.0, (17 * n)::money,
  jsonb_build_object('cost', price::text, 'items', n % 3, 'city', (ARRAY['Oslo', 'Bergen'])[1 + n % 2]), sold_at,
  CASE WHEN n % 5 > 0 THEN sold_at + n * interval '1.25 h 0.5 s' END, (sold_at AT TIME ZONE 'UTC')::date, n * interval '1 day'
FROM generate_series(1, 96) n, LATERAL (SELECT (ARRAY[0.99, 9.50, 19.90, 120, 1.15])[1 + n % 5] AS price,
  '2026-01-01 00:00Z'::timestamptz + n * interval '2 h' AS sold_at) AS generated;

CREATE TABLE buyer (id int PRIMARY KEY, is_banned boolean NOT NULL DEFAULT false, seats int NOT NULL DEFAULT 1,
  credit numeric NOT NULL DEFAULT 7.50, plan text NOT NULL DEFAULT 'free', note text,
  joined date NOT NULL DEFAULT '2020-01-01', computed int DEFAULT 1 + 1);
INSERT INTO buyer (id) SELECT generate_series(1, 7);
INSERT INTO buyer VALUES (8, true, 5, 0, 'team', 'late', '2026-01-01', 0), (9, false, 2, 100, 'team', NULL, '2026-02-01', 0);
"""
# Like the rows of an older release, these lack the columns that have defaults.
OLD_BUYERS = "".join(f'{{"id":{number}}}\n' for number in range(1, 8))
# PostgreSQL gives a quotient more digits than a float has.
FLOAT_DIGITS = 15


def read_questions():
    """Returns each query, and its expectations by their first word."""
    questions = []
    for line in pathlib.Path(__file__).with_suffix(".txt").read_text().splitlines():
        if line.startswith("  "):
            word, text = line.split(None, 1)
            questions[-1][1][word] = text
        elif line and not line.startswith("#"):
            questions.append((line, {}))
    return questions


def parse_cell(text):
    if re.fullmatch(r"-?\d+(\.\d+)?(e-?\d+)?", text):
        return decimal.Decimal(text).normalize()
    return {"t": "true", "f": "false"}.get(text, text)


def are_equal(theirs, ours):
    if isinstance(theirs, decimal.Decimal) and len(theirs.as_tuple().digits) > FLOAT_DIGITS:
        return abs(theirs - ours) <= abs(theirs).scaleb(-FLOAT_DIGITS)
    return theirs == ours


def check(shell):
    """questions on money, times and defaults get PostgreSQL's answer, except where DuckDB's dialect differs"""
    def to_rows(text):
        return [list(map(parse_cell, row)) for row in csv.reader(io.StringIO(text))][1:]

    def is_right(query, expected, *options):
        actual = to_rows(shell.hearth("sql", "--csv", *options, query))
        cells = (pair for rows in zip(expected, actual) for pair in zip(*rows, strict=True))
        return len(expected) == len(actual) and all(are_equal(*pair) for pair in cells)

    shell.psql(SCHEMA)
    shell.call("move_in", "sale", "id")
    shell.call("move_in", "buyer", "id")
    shell.hearth("table", "import", "buyer", "--primary-key=id", "--overwrite", "--drop-columns", stdin=OLD_BUYERS)
    questions = read_questions()
    ensure_equal("the questions", 77, len(questions))
    for query, expectations in questions:
        expected = to_rows(shell.run("psql", "-Xq", "--csv", "-c", "SET TIME ZONE 'UTC'", "-c", query))
        ensure(expected, f"{query} has no result")
        if "fails" in expectations:
            error = shell.hearth("sql", query, status=1)
            ensure(expectations["fails"] in error, f"{query}: {error}")
        else:
            ensure_equal(f"whether {query} gives {expected}", not expectations, is_right(query, expected))
        if expectations:
            ensure("because" in expectations, f"{query} has no explanation")
            options = expectations.get("with", "").split()
            ensure(is_right(expectations["use"], expected, *options), f"{expectations['use']} does not give {expected}")
