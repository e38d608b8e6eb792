"""The same endpoints on FastAPI, with numpy, a pool of connections and two workers.

It has no cache, because the workers would disagree.

Usage: tuned.py HOST:PORT, with the variables DATABASE and PROGRAM.
"""

import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import asyncpg
import numpy
import uvicorn
from fastapi import FastAPI
from fastapi.responses import JSONResponse
from pydantic import BaseModel

WORKERS = 2
POOL_SIZE = 8


class Age(BaseModel):
    name: str
    age: int


@asynccontextmanager
async def connect(app: FastAPI) -> AsyncIterator[None]:
    async def keep_session(_: asyncpg.Connection) -> None:
        """Replaces the pool's reset, which costs a round trip for each request."""

    async with asyncpg.create_pool(
        os.environ["DATABASE"], min_size=POOL_SIZE, max_size=POOL_SIZE, reset=keep_session
    ) as app.state.pool:
        yield


app = FastAPI(lifespan=connect)
generator = numpy.random.default_rng()


@app.get("/cpu")
async def cpu() -> JSONResponse:
    return JSONResponse(int(generator.integers(0, 101, 100_000, dtype=numpy.uint32).sum()))


@app.get("/local_program")
def local_program() -> JSONResponse:
    # With this argument, Python uses posix_spawn. The event loop's own subprocesses would fork.
    process = subprocess.run([os.environ["PROGRAM"]], close_fds=False, check=False)
    return JSONResponse(process.returncode)


@app.put("/age")
async def append_age(body: Age) -> JSONResponse:
    await app.state.pool.execute("insert into age (name, age) values ($1, $2)", body.name, body.age)
    return JSONResponse({"name": body.name, "age": body.age})


@app.get("/age/{name}")
async def list_ages(name: str) -> JSONResponse:
    rows = await app.state.pool.fetch("select name, age from age where name = $1 order by id", name)
    return JSONResponse([tuple(row) for row in rows])


if __name__ == "__main__":
    host, port = sys.argv[1].split(":")
    uvicorn.run("tuned:app", host=host, port=int(port), workers=WORKERS, log_level="warning")
