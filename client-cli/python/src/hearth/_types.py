import base64
import binascii
import math
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, timezone
from typing import Any, Literal
from urllib.parse import quote

Json = dict[str, Any]


@dataclass(frozen=True)
class Entry:
    """A key and its value. `expires_in` is None for a key without a TTL."""

    key: str
    value: bytes
    revision: int
    version: int
    expires_in: float | None


@dataclass(frozen=True)
class Listing:
    """The keys under a prefix as of `revision`, in byte order. False if there are none."""

    revision: int
    entries: list[Entry]

    def __len__(self) -> int:
        return len(self.entries)

    def __iter__(self) -> Iterator[Entry]:
        return iter(self.entries)


@dataclass(frozen=True)
class Event:
    """A change to a key. Only a put has an `entry`. To resume a watch, pass `id` as `after`."""

    id: str
    type: Literal["put", "delete", "expire"]
    key: str
    revision: int
    entry: Entry | None


@dataclass(frozen=True)
class ProgramOutput:
    """The result of the local program. `hearth logs --request-id` shows its error output."""

    exit_status: int
    stdout: bytes
    request_id: str


@dataclass(frozen=True)
class OpResult:
    """The result of a transaction's operation. Other operations' fields are None.

    False for a get or a delete of a key that does not exist.
    """

    key: str
    created: bool | None
    deleted: bool | None
    count: int | None  # The value after an add.
    entry: Entry | None  # The result of a get, if the key exists.
    found: bool | None = None

    def __bool__(self) -> bool:
        return self.found is not False and self.deleted is not False


@dataclass(frozen=True)
class TxnResult:
    """True if the conditions held. Otherwise, `results` are those of `otherwise`.

    `replayed` is true if the cluster had already seen the caller's `idempotency_key`: in an earlier
    call, or in an attempt of this call whose response was lost.
    """

    succeeded: bool
    revision: int
    results: list[OpResult]
    replayed: bool

    def __bool__(self) -> bool:
        return self.succeeded


def to_bytes(value: bytes | str) -> bytes:
    # httpx would send None, or an iterator that an earlier attempt consumed, as an empty value.
    if not isinstance(value, str | bytes | bytearray | memoryview):
        raise TypeError(f"a value must be bytes or str, not {type(value).__name__}")
    return value.encode() if isinstance(value, str) else bytes(value)


def parse_key(item: Json) -> str:
    # The etcd API can write keys that are not UTF-8. They must stay distinct from each other.
    if exact := item.get("key_base64"):
        return base64.b64decode(exact).decode(errors="surrogateescape")
    return str(item["key"])


def parse_entry(item: Json) -> Entry:
    ttl = item.get("expires_in_ms")
    return Entry(parse_key(item), binascii.a2b_base64(item["value"]), item["revision"],
                 item["version"], None if ttl is None else ttl / 1000)


def timestamp(time: datetime | None) -> str | None:
    """Formats a time in RFC 3339. A time without a zone is local."""
    return None if time is None else f"{time.astimezone(timezone.utc):%Y-%m-%dT%H:%M:%S.%fZ}"


def duration(seconds: float | None) -> str | None:
    if seconds is not None and not math.isfinite(seconds):
        raise ValueError(f"invalid duration {seconds}: use a finite number of seconds")
    return None if seconds is None else f"{math.ceil(seconds * 1000)}ms"


def segment(name: str) -> str:
    # httpx would resolve "." and ".." as relative path segments.
    return quote(name, safe="", errors="surrogateescape").replace(".", "%2E")


def present(**fields: Any) -> Json:
    return {name: value for name, value in fields.items() if value is not None}
