"""Generates the rows of the table `items`, and knows the results that they must give."""

import csv
import json
import random
import re
import uuid
from collections.abc import Iterator
from pathlib import Path

TOPICS = 100
TRANSACTION_ROWS = 1000
GROUP_BY = "SELECT topic, count(*), max(slug) FROM items GROUP BY topic"

NARROW = {
    "id": "bigint", "slug": "text", "tag": "text", "topic": "bigint", "author": "bigint",
    "score": "bigint",
}
WIDE = NARROW | {
    "id": "uuid", "author": "uuid", "account": "uuid", "created_at": "timestamptz",
    "updated_at": "timestamptz", "price": "numeric", "is_public": "boolean", "url": "text",
    "title": "text", "body": "text",
}
# The types of the columns. src/bin/tables-on-hearth.rs has the same rows.
SHAPES = {"narrow": NARROW, "wide": WIDE}
# The table always has a unique index on `slug`, and one on `topic`. These are built on top.
INDEXES = [
    "author", "score", "tag,score", "topic,score", "author,score", "topic,author", "score,slug",
    "author,slug",
]


def ensure_equal(subject: str, actual: object, expected: object) -> None:
    if actual != expected:
        raise RuntimeError(f"{subject}: expected {expected!r:.300}, but got {actual!r:.300}")


class Dataset:
    """The files of one shape and size. The slugs are `slug-0` and upwards, in a random order."""

    def __init__(self, directory: Path, shape: str, rows: int) -> None:
        self.shape, self.rows, self.columns = shape, rows, SHAPES[shape]
        # Each of these operations is a request or a job for each row, and so has fewer.
        self.puts, self.jobs = max(rows // 150, 1), max(rows // 30, 1)
        self.json, self.csv, self.types = (directory / f"items.{it}" for it in ("jsonl", "csv", "types"))
        self.types.write_text("".join(f"{name},{kind}\n" for name, kind in self.columns.items()))
        with self.json.open("w") as lines, self.csv.open("w", newline="") as cells:
            writer = csv.writer(cells)
            writer.writerow(self.columns)
            encode = json.JSONEncoder(separators=(",", ":")).encode
            for row in self.generate():
                lines.write(encode(row) + "\n")
                writer.writerow(row.values())

    def generate(self) -> Iterator[dict[str, object]]:
        rng = random.Random(0)
        words = [rng.randbytes(rng.randint(1, 4)).hex() for _ in range(5000)]
        text = " ".join(rng.choices(words, k=100_000))
        people = [str(uuid.UUID(bytes=rng.randbytes(16), version=4)) for _ in range(10_000)]
        for position, number in enumerate(rng.sample(range(self.rows), self.rows)):
            author = rng.randrange(len(people))
            row: dict[str, object] = {
                "id": position, "slug": f"slug-{number}", "tag": "new", "topic": number % TOPICS,
                "author": author, "score": rng.randrange(1_000_000),
            }
            if self.shape == "wide":
                start = rng.randrange(len(text) - 1000)
                time = f"2026-{1 + number % 12:02}-{1 + number % 28:02}T12:{number % 60:02}:00Z"
                row |= {
                    "id": str(uuid.UUID(bytes=rng.randbytes(16), version=4)),
                    "author": people[author], "account": people[author // 10], "created_at": time,
                    "updated_at": time if number % 3 else None, "price": f"{author}.{number % 100:02}",
                    "is_public": number % 2 == 0, "url": f"https://example.com/{author}/{number}",
                    "title": f'On "{text[start : start + 30]}"',
                    "body": text[start : start + 100 + number % 400],
                }
            yield row

    def transactions(self) -> Iterator[list[str]]:
        """Yields the JSON lines in groups."""
        lines = self.json.read_text().splitlines()
        for start in range(0, self.rows, TRANSACTION_ROWS):
            yield lines[start : start + TRANSACTION_ROWS]

    def check_output(self, output: bytes, topic: int | None = None) -> None:
        """Checks that a text in any format has each row once, or each row of a topic."""
        expected = range(self.rows) if topic is None else range(topic, self.rows, TOPICS)
        numbers = sorted(map(int, re.findall(rb"slug-(\d+)", output)))
        ensure_equal("the slugs", numbers, list(expected))

    def check_groups(self, output: bytes) -> None:
        """Checks the result of `GROUP_BY`, as CSV."""
        groups = (range(topic, self.rows, TOPICS) for topic in range(min(TOPICS, self.rows)))
        expected = {f"{it[0]},{len(it)},slug-{max(map(str, it))}" for it in groups}
        lines = output.decode().replace('"', "").splitlines()
        ensure_equal("the groups", {line for line in lines if "slug-" in line}, expected)

    def check_totals(self, totals: list[int]) -> None:
        """Checks the number of rows, the sum of their slugs, and the number with the latest tag."""
        ensure_equal("the totals", totals, [self.rows, sum(range(self.rows)), self.rows])
