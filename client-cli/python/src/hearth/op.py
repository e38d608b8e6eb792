"""Conditions and operations for `Client.txn`."""

import base64
from typing import NewType

from ._session import Session
from ._types import Json, duration, present, to_bytes

Condition = NewType("Condition", Json)
Operation = NewType("Operation", Json)


def _base64(value: bytes | str) -> str:
    return base64.b64encode(to_bytes(value)).decode()


def check(key: str, *, exists: bool | None = None, revision: int | None = None,
          version: int | None = None, value: bytes | str | None = None) -> Condition:
    """Compares exactly one property of a key. A missing key has revision and version 0."""
    return Condition(present(key=key, exists=exists, revision=revision, version=version,
                             value=None if value is None else _base64(value)))


def get(key: str) -> Operation:
    return Operation(present(op="get", key=key))


def put(key: str, value: bytes | str, *, ttl: float | None = None,
        session: Session | None = None) -> Operation:
    return Operation(present(op="put", key=key, value=_base64(value), ttl=duration(ttl),
                             session=session and session.id))


def delete(key: str) -> Operation:
    return Operation(present(op="delete", key=key))


def add(key: str, by: int = 1, *, ttl: float | None = None, min: int | None = None,
        max: int | None = None) -> Operation:
    """Adds to a decimal integer, which starts at 0. `ttl` applies only if this creates the key.

    Crossing `min` or `max` fails the whole transaction with `out_of_bounds`.
    """
    return Operation(present(op="add", key=key, by=by, ttl=duration(ttl), min=min, max=max))


def touch(key: str, ttl: float) -> Operation:
    """Sets a new TTL and keeps the value. A missing key fails with `key_not_found`."""
    return Operation(present(op="touch", key=key, ttl=duration(ttl)))
