"""The service that Hearth replaces: one process, a connection for each request, and its own cache.

Usage: original.py HOST:PORT, with the variables DATABASE and PROGRAM.
"""

import logging
import os
import random
import subprocess
import sys

import psycopg
from flask import Flask, Response, abort, jsonify, request

app = Flask(__name__)
cache: dict[str, list[tuple[str, int]]] = {}


@app.get("/cpu")
def cpu() -> Response:
    return jsonify(sum(random.randint(0, 100) for _ in range(100_000)))


@app.get("/local_program")
def local_program() -> Response:
    return jsonify(subprocess.run([os.environ["PROGRAM"]], check=False).returncode)


@app.put("/age")
def append_age() -> Response:
    body = request.get_json()
    if not isinstance(body, dict) or "name" not in body or "age" not in body:
        abort(400)
    with psycopg.connect(os.environ["DATABASE"]) as connection:
        connection.execute("insert into age (name, age) values (%s, %s)", (body["name"], body["age"]))
    cache.pop(body["name"], None)
    return jsonify(body)


@app.get("/age/<name>")
def list_ages(name: str) -> Response:
    ages = cache.get(name)
    if ages is None:
        with psycopg.connect(os.environ["DATABASE"]) as connection:
            query = "select name, age from age where name = %s order by id"
            ages = cache[name] = connection.execute(query, (name,)).fetchall()
    return jsonify(ages)


if __name__ == "__main__":
    logging.getLogger("werkzeug").setLevel(logging.WARNING)
    host, port = sys.argv[1].split(":")
    app.run(host, int(port))
