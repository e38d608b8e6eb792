import base64
import contextlib
import json
import math
import os
import random
import ssl
import time
from collections.abc import Generator, Iterator, Sequence
from datetime import datetime
from typing import Any

import httpx

from . import op
from ._errors import HearthError, Rejected
from ._session import Lock, Session
from ._transport import Transport, log
from ._types import (
    Entry, Event, Json, Listing, OpResult, TxnResult, duration, parse_entry, parse_key, present,
    segment, timestamp,
)

# The nodes of `hearthd dev`.
DEFAULT_ENDPOINTS = "127.0.0.1:8080,127.0.0.1:8081,127.0.0.1:8082"
# Maximum silence on a watch: three heartbeats at the server's default interval.
IDLE_SECONDS = 45


class Client(contextlib.AbstractContextManager["Client"]):
    """A connection to a cluster, which any number of threads may share.

    `endpoints`, `token`, `user`, `password` and `ca` (a file) default to HEARTH_ENDPOINTS and so
    on. A request is retried on the nodes in turn, and no attempt starts after `timeout`.

    Every write accepts a lock as `fence`, and then fails with `lock_lost` unless the lock is held.
    It also accepts an `idempotency_key` to use instead of a random one.
    """

    def __init__(self, endpoints: str | Sequence[str] | None = None, *, token: str | None = None,
                 user: str | None = None, password: str | None = None,
                 ca: str | os.PathLike[str] | None = None, timeout: float = 30,
                 attempt_timeout: float = 5) -> None:
        env = os.environ.get
        if endpoints is None:
            endpoints = env("HEARTH_ENDPOINTS") or DEFAULT_ENDPOINTS
        if isinstance(endpoints, str):
            endpoints = endpoints.split(",")
        ca = ca or env("HEARTH_CA") or None
        hosts = [endpoint.strip().rstrip("/") for endpoint in endpoints if endpoint.strip()]
        urls = [host if "://" in host else f"http://{host}" for host in hosts]
        if not urls:
            raise ValueError("the list of endpoints is empty")
        if token is None and user is None:
            token, user = env("HEARTH_TOKEN"), env("HEARTH_USER")
        if password is None:
            password = env("HEARTH_PASSWORD")
        headers = {"Authorization": f"Bearer {token.strip()}"} if token else {}
        if user:
            if token or password is None:
                raise ValueError(f"user {user!r} requires a password, and no token")
            credentials = base64.b64encode(f"{user}:{password}".encode()).decode()
            headers["Authorization"] = f"Basic {credentials}"
        try:
            tls = ssl.create_default_context(cafile=ca)
        except OSError as error:
            raise ValueError(f"cannot load the CA file {ca}: {error}. Check HEARTH_CA") from error
        self._transport = Transport(urls, headers, tls, timeout, attempt_timeout)

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections. Close sessions and locks first. Watches end at a heartbeat."""
        self._transport.close()

    def get(self, key: str, *, revision: int | None = None,
            at: datetime | None = None) -> Entry | None:
        """Returns the key, now or as of a past revision or time, or None if it does not exist."""
        params = present(revision=revision, at=timestamp(at))
        try:
            response = self._transport.send("GET", f"/v1/kv/{segment(key)}", params=params)
        except Rejected as error:
            if error.code == "key_not_found":
                return None
            raise
        headers = response.headers
        # A compressing proxy changes "7" to W/"7" or "7-gzip".
        written = int(headers["ETag"].split('"')[1].partition("-")[0])
        ttl = headers.get("Hearth-Expires-In")
        return Entry(key, response.content, written, int(headers["Hearth-Version"]),
                     None if ttl is None else int(ttl.removesuffix("ms")) / 1000)

    def put(self, key: str, value: bytes | str, *, ttl: float | None = None,
            session: Session | None = None, if_revision: int | None = None,
            fence: Lock | None = None, idempotency_key: str | None = None) -> int:
        """Returns the new revision. `if_revision=0` requires that the key does not exist."""
        params = present(ttl=duration(ttl), session=session and session.id)
        response = self._write("PUT", f"/v1/kv/{segment(key)}", fence, idempotency_key,
                               if_revision, params=params, content=value)
        return int(response.json()["revision"])

    def delete(self, key: str, *, if_revision: int | None = None, fence: Lock | None = None,
               idempotency_key: str | None = None) -> bool:
        """Returns whether the key existed."""
        try:
            self._write("DELETE", f"/v1/kv/{segment(key)}", fence, idempotency_key, if_revision)
        except Rejected as error:
            if error.code == "key_not_found":
                return False
            raise
        return True

    def txn(self, *then: op.Operation, when: Sequence[op.Condition] = (),
            otherwise: Sequence[op.Operation] = (), fence: Lock | None = None,
            idempotency_key: str | None = None) -> TxnResult:
        """Atomically applies `then` if all conditions in `when` hold, or else `otherwise`."""
        body = {"if": [*when], "then": then, "else": [*otherwise]}
        writes = any(operation["op"] != "get" for operation in (*then, *otherwise))
        if writes or fence or idempotency_key is not None:
            response = self._write("POST", "/v1/txn", fence, idempotency_key, json=body)
        else:
            # An idempotency key would limit the values that are read to 16 KiB.
            response = self._transport.send("POST", "/v1/txn", json=body)
        reply = response.json()
        results = [OpResult(item["key"], item.get("created"), item.get("deleted"),
                            item.get("result"), parse_entry(item) if item.get("found") else None)
                   for item in reply["results"]]
        return TxnResult(reply["succeeded"], reply["revision"], results,
                         "Hearth-Idempotent-Replay" in response.headers)

    def add_age(self, name: str, age: int, *, fence: Lock | None = None,
                idempotency_key: str | None = None) -> int:
        """Appends to the name's age list, and returns the new revision."""
        body = {"name": name, "age": age}
        return int(self._write("PUT", "/age", fence, idempotency_key, json=body).json()["revision"])

    def ages(self, name: str) -> list[int]:
        """Returns the name's ages in the order in which they were appended."""
        return [age for _, age in self._transport.send("GET", f"/age/{segment(name)}").json()]

    def delete_ages(self, name: str, *, fence: Lock | None = None,
                    idempotency_key: str | None = None) -> None:
        self._write("DELETE", f"/age/{segment(name)}", fence, idempotency_key)

    def list(self, prefix: str = "", *, revision: int | None = None,
             at: datetime | None = None) -> Listing:
        """Returns all keys under the prefix at one revision or time, by default the current one."""
        params = present(prefix=prefix, values=True, limit=1000, revision=revision,
                         at=timestamp(at))
        entries = []
        while True:
            page = self._transport.send("GET", "/v1/kv", params=params).json()
            entries += [parse_entry(item) for item in page["items"]]
            params.setdefault("revision", page["revision"])
            if page["next"] is None:
                return Listing(params["revision"], entries)
            params["after"] = page["next"]
            params.pop("at", None)

    def watch(self, prefix: str = "", *, exact: bool = False,
              after: int | str | None = None) -> Generator[Event, None, None]:
        """Yields each change under a prefix, or with `exact` to one key, once and in order.

        Starts after a revision or event ID, by default after this call. Raises `Compacted` if the
        next changes are gone, and `Unavailable` if no node accepts the watch within `timeout`.
        """
        params = {"key" if exact else "prefix": prefix}
        if after is None:
            # A generator starts only when it is first read, and would miss the changes until then.
            with self._transport.borrow() as http:
                response = self._transport.send("GET", "/v1/watch", params=params, stream=http)
                response.close()
            after = response.headers["Hearth-Revision"]
        return _events(self._transport, params, str(after))

    def session(self, *, ttl: float = 10, name: str | None = None) -> Session:
        """Opens a session. Leaving its `with` block closes it, and raises `Lost` if it was lost."""
        return Session(self._transport, ttl, name)

    def lock(self, name: str, *, ttl: float = 10, wait: float = math.inf) -> Lock:
        """Acquires a lock, or fails with `lock_taken` after `wait`. Locks are not reentrant.

        Leaving its `with` block releases it, and raises `Lost` if it was lost.
        """
        return Lock(self._transport, name, ttl, wait)

    def campaign(self, name: str, value: str, *, ttl: float = 10, wait: float = math.inf) -> Lock:
        """Like `lock`, but publishes `value` as the leader of the election `name`."""
        return Lock(self._transport, name, ttl, wait, value)

    def _write(self, method: str, path: str, fence: Lock | None, key: str | None,
               if_revision: int | None = None, **options: Any) -> httpx.Response:
        headers = {"If-Fence": f"{segment(fence.name)}/{fence.token}"} if fence else {}
        if if_revision is not None:
            headers |= {"If-Match": f'"{if_revision}"'} if if_revision else {"If-None-Match": "*"}
        try:
            return self._transport.write(method, path, key, headers, **options)
        except HearthError as error:
            if fence and error.code == "lock_lost":
                fence._lose(error, error.code)
            raise


def _events(transport: Transport, params: Json, after: str) -> Generator[Event, None, None]:
    while not transport.closed:
        pid = os.getpid()
        with transport.borrow() as http, contextlib.closing(transport.send(
            "GET", "/v1/watch", {"Last-Event-ID": after}, params=params, stream=http,
        )) as response:
            # The headers had the short timeout of an attempt. The body may be idle for longer.
            response.request.extensions["timeout"]["read"] = IDLE_SECONDS
            for message in _messages(response):
                kind: Any = message.get("event")
                # If the cause is permanent, such as a compaction, the next request raises it.
                if kind in ("error", "overflow") or transport.closed:
                    log.debug("watch ended: %s", message)
                    break
                # Heartbeats count too, so that an idle watch stays ahead of compaction.
                after = message.get("id", after)
                if kind in ("put", "delete", "expire"):
                    data = json.loads(message["data"])
                    entry = parse_entry(data) if kind == "put" else None
                    yield Event(after, kind, parse_key(data), data["revision"], entry)
                    if pid != os.getpid():
                        break  # The parent goes on reading this connection.
        time.sleep(random.uniform(0.05, 0.2))


def _messages(response: httpx.Response) -> Iterator[dict[str, str]]:
    """Yields the complete server-sent events that arrive before the connection ends."""
    # `iter_lines` also splits at characters such as U+2028, which a key may contain.
    pending = b""
    try:
        for chunk in response.iter_bytes():
            *blocks, pending = (pending + chunk).split(b"\n\n")
            for block in blocks:
                fields = (line.partition(":") for line in block.decode().split("\n"))
                yield {name: value.removeprefix(" ") for name, _, value in fields}
    except httpx.RequestError as error:
        log.debug("watch interrupted: %r", error)
