import contextlib
import json
import math
import os
import random
import time
from collections.abc import Generator, Iterator, Sequence
from datetime import datetime
from typing import Any

import httpx

from . import _settings, op
from ._connection import ERRORS
from ._errors import HearthError, Rejected, Unavailable
from ._session import Lock, Session
from ._transport import Transport, log
from ._types import (
    Entry, Event, Json, Listing, OpResult, ProgramOutput, TxnResult, duration, parse_entry,
    parse_key, present, segment, timestamp, to_bytes,
)

File = str | os.PathLike[str]


class Client(contextlib.AbstractContextManager["Client"]):
    """A connection to a cluster, which any number of threads may share.

    The arguments are the CLI's flags, and default to its variables, such as HEARTH_ENDPOINTS, and
    then to its context. A request is retried on the nodes in turn until `timeout`.

    Every write accepts a lock as `fence`, by default HEARTH_FENCE, and then fails with `lock_lost`
    unless the lock is held. It also accepts an `idempotency_key` to use instead of a random one.
    """

    def __init__(self, endpoints: str | Sequence[str] | None = None, *, context: str | None = None,
                 token: str | None = None, token_file: File | None = None, user: str | None = None,
                 password: str | None = None, password_file: File | None = None,
                 ca: File | None = None, cert: File | None = None, key: File | None = None,
                 timeout: float | None = None, attempt_timeout: float = 6) -> None:
        settings = _settings.resolve(present(
            endpoints=endpoints, context=context, token=token, token_file=token_file, user=user,
            password=password, password_file=password_file, ca=ca or None, cert=cert, key=key))
        self._fence = _settings.fence()
        self._transport = Transport(
            _settings.urls(settings), _settings.headers(settings), _settings.tls(settings),
            _settings.timeout() if timeout is None else timeout, attempt_timeout)

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the client's sessions, locks and connections, and ends its watches."""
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
                               if_revision, params=params, content=to_bytes(value))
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
        """Atomically applies `then` if all conditions in `when` hold, or else `otherwise`.

        The result is true if the conditions held.
        """
        otherwise = [*otherwise]
        body = {"if": [*when], "then": then, "else": otherwise}
        writes = any(operation["op"] != "get" for operation in (*then, *otherwise))
        if writes or fence or idempotency_key is not None:
            response = self._write("POST", "/v1/txn", fence, idempotency_key, json=body)
        else:
            # An idempotency key would limit the values that are read to 16 KiB.
            response = self._transport.send("POST", "/v1/txn", json=body)
        reply = response.json()
        results = [OpResult(item["key"], item.get("created"), item.get("deleted"),
                            item.get("result"), parse_entry(item) if item.get("found") else None,
                            item.get("found"))
                   for item in reply["results"]]
        # With a random key, only this call can have applied the transaction.
        replayed = idempotency_key is not None and "Hearth-Idempotent-Replay" in response.headers
        return TxnResult(reply["succeeded"], reply["revision"], results, replayed)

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

    def local_program(self, input: bytes | str | None = None) -> ProgramOutput:
        """Runs the local program once, on a node with a free run if there is one.

        With `input`, the nodes need compute.local_program_post, and the result has the output.
        """
        response = self._transport.send(
            "GET" if input is None else "POST", "/local_program", is_program=True,
            attempt_timeout=self._transport.timeout,
            content=None if input is None else to_bytes(input))
        request_id = response.headers["Hearth-Request-Id"]
        if input is None:
            return ProgramOutput(response.json(), b"", request_id)
        return ProgramOutput(int(response.headers["Hearth-Exit-Status"]), response.content,
                             request_id)

    def list(self, prefix: str = "", *, revision: int | None = None,
             at: datetime | None = None) -> Listing:
        """Returns all keys under the prefix at one revision or time, by default the current one."""
        params = present(prefix=prefix, values=True, limit=1000, revision=revision,
                         at=timestamp(at))
        entries: list[Entry] = []
        items: list[Json] = []

        def parse_items() -> None:
            entries.extend(map(parse_entry, items))
            items.clear()

        while True:
            page = self._transport.send("GET", "/v1/kv", params=params,
                                        meanwhile=parse_items).json()
            items += page["items"]
            params.setdefault("revision", page["revision"])
            if page["next"] is None:
                parse_items()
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
            with contextlib.ExitStack() as stack:
                response = self._transport.send("GET", "/v1/watch", params=params, stream=stack)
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
        held = f"{segment(fence.name)}/{fence.token}" if fence else self._fence
        headers = {"If-Fence": held} if held else {}
        if if_revision is not None:
            headers |= {"If-Match": f'"{if_revision}"'} if if_revision else {"If-None-Match": "*"}
        try:
            return self._transport.write(method, path, key, headers, **options)
        except HearthError as error:
            if fence and error.code == "lock_lost":
                fence._lease.lose(error, error.code)
            raise


def _events(transport: Transport, params: Json, after: str) -> Generator[Event, None, None]:
    while not transport.closed:
        pid = os.getpid()
        try:
            with contextlib.ExitStack() as stack:
                response = transport.send("GET", "/v1/watch", {"Last-Event-ID": after},
                                          params=params, stream=stack)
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
        except ERRORS as error:
            log.debug("watch interrupted: %r", error)
        except (Unavailable, RuntimeError):
            if not transport.closed:
                raise
        time.sleep(random.uniform(0.05, 0.2))


def _messages(response: httpx.Response) -> Iterator[dict[str, str]]:
    """Yields the complete server-sent events that arrive before the connection ends."""
    # `iter_lines` also splits at characters such as U+2028, which a key may contain.
    pending = b""
    for chunk in response.iter_bytes():
        *blocks, pending = (pending + chunk).split(b"\n\n")
        for block in blocks:
            fields = (line.partition(":") for line in block.decode().split("\n"))
            yield {name: value.removeprefix(" ") for name, _, value in fields}
