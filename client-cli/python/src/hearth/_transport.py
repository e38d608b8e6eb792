import contextlib
import itertools
import logging
import math
import os
import random
import re
import ssl
import time
import uuid
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import httpcore
import httpx

from ._connection import ERRORS, Connection, Waits
from ._errors import CertificateError, Compacted, HearthError, OutcomeUnknown, Rejected, Unavailable

if TYPE_CHECKING:
    # Only for an annotation: at run time, sessions import the transport and not the reverse.
    from ._session import _Lease

log = logging.getLogger("hearth")

# Silence after which a node is probed, and the time that it has to respond to the probe.
PROBE_SECONDS = 1.0
# Maximum silence of a live node on a stream: three heartbeats at the server's default interval.
STREAM_IDLE_SECONDS = 45
# The longest that a node holds a call of the local program by default: queue, run and termination.
PROGRAM_SECONDS = 22
# Per endpoint. Bounds what a burst of threads leaves behind.
IDLE_CONNECTIONS_MAX = 8


def now() -> float:
    # On Linux, the monotonic clock stops while the machine is suspended, but TTLs keep running.
    clock = getattr(time, "CLOCK_BOOTTIME", None)
    return time.monotonic() if clock is None else time.clock_gettime(clock)


class Transport:
    """Failover between endpoints, and the retry rule."""

    def __init__(self, urls: list[str], headers: dict[str, str], tls: ssl.SSLContext,
                 timeout: float, attempt_timeout: float) -> None:
        if not (timeout >= 0 and attempt_timeout > 0):
            raise ValueError(f"timeout ({timeout}) must be at least 0, "
                             f"and attempt_timeout ({attempt_timeout}) more than 0")
        self.timeout, self.attempt_timeout, self.closed = timeout, attempt_timeout, False
        self.sessions: set["_Lease"] = set()
        self._headers, self._tls = {"User-Agent": "hearth-python", **headers}, tls
        # Whether each endpoint is unreachable, and when it failed. The least is tried first.
        self._rank = dict.fromkeys(urls, (False, 0.0))
        self._responded = dict.fromkeys(urls, -math.inf)
        # The idle connections and their process. A mutex could stay locked in the child of a fork.
        self._pool: tuple[int, dict[str, list[Connection]]] = os.getpid(), {}

    def close(self) -> None:
        deadline, sessions = now() + self.attempt_timeout, self.sessions.copy()
        # Otherwise, a waiting thread would get a lock that another thread is still using.
        for session in sessions:
            session.lose("its client was closed")
        for session in sessions:
            session.close(deadline - now())
        self.closed = True
        for idle in self._pool[1].copy().values():
            self._trim(idle)

    def _trim(self, idle: list[Connection]) -> None:
        with contextlib.suppress(IndexError):
            while self.closed or len(idle) > IDLE_CONNECTIONS_MAX:
                idle.pop(0).close()

    @contextlib.contextmanager
    def _exchange(self, url: str, request: httpx.Request, send_timeout: float,
                  waits: Waits) -> Iterator[httpx.Response]:
        """Makes one attempt, on a connection that no other thread uses meanwhile.

        A shared httpcore pool can close an idle connection just as another thread starts to use
        it, and its connection limit would let watches and lock waits delay keepalives.
        """
        # Processes that share a connection read each other's responses. A server that forks in C,
        # such as uWSGI, may not run Python's hooks.
        if self._pool[0] != os.getpid():
            self._pool = os.getpid(), {}
        idle = self._pool[1].setdefault(url, [])
        try:
            connection = idle.pop()
        except IndexError:
            connection = Connection(url, self._tls)
        try:
            with connection.exchange(request, send_timeout, waits) as response:
                self._responded[url] = now()
                yield response
        except ERRORS:
            self._rank[url] = True, now()
            raise
        finally:
            idle.append(connection)
            self._trim(idle)

    def _is_live(self, url: str, timeout: float) -> bool:
        if now() - self._responded[url] < timeout:
            return True
        try:
            request = httpx.Request("GET", f"{url}/livez")
            with self._exchange(url, request, timeout, lambda: [timeout]) as response:
                response.read()
        except ERRORS as error:
            log.debug("liveness probe of %s failed: %r", url, error)
            return False
        return True

    def _waits(self, url: str, limit: float, interval: float) -> Iterator[float]:
        """Continues a read for `limit`, or until the node fails a probe that another one passes.

        If all nodes fail, the network or this process is slow, and starting over would not help.
        """
        end = now() + limit
        while now() < end:
            yield min(interval, end - now())
            others = sorted((other for other in self._rank if other != url),
                            key=self._rank.__getitem__)
            if others and now() + interval < end and not self._is_live(url, interval):
                for other in others:
                    yield 0  # The response may have arrived during the probe.
                    if now() + interval < end and self._is_live(other, interval):
                        return

    def write(self, method: str, path: str, key: str | None = None,
              headers: dict[str, str] | None = None, **options: Any) -> httpx.Response:
        """Sends a request with an idempotency key, so that it is applied at most once."""
        key = str(uuid.uuid4()) if key is None else key
        # HTTP trims header values, so "a " would be mistaken for a repetition of "a".
        if not re.fullmatch(r"[!-~]{1,128}", key):
            raise ValueError(f"idempotency key {key!r} must be 1 to 128 visible ASCII characters")
        return self.send(method, path, {**(headers or {}), "Idempotency-Key": key}, **options)

    def send(self, method: str, path: str, headers: dict[str, str] | None = None, *,
             timeout: float | None = None, attempt_timeout: float | None = None, wait: float = 0,
             stream: contextlib.ExitStack | None = None, is_program: bool = False,
             meanwhile: Callable[[], None] = lambda: None, **options: Any) -> httpx.Response:
        """Returns the first successful response. The request must be safe to repeat.

        The node may hold the request for `wait`, which extends both timeouts. With `stream`, the
        caller reads the body, and the response stays open until that stack exits. `meanwhile`
        runs before each wait for the node. With `is_program`, the request is never repeated if it
        may have run, and waits in a queue only after every node has been tried without.
        """
        headers = self._headers | (headers or {})
        is_write, uncertain = is_program or "Idempotency-Key" in headers, False
        timeout = self.timeout if timeout is None else timeout
        started, backoff = now(), 0.02
        deadline = started + wait + timeout
        # A late attempt would time out in the queue, and turn a refusal into an unknown outcome.
        retry_until = deadline - (min(PROGRAM_SECONDS, timeout * 2 / 3) if is_program else 0)
        # A short timeout must leave time for other nodes too.
        interval = min(PROBE_SECONDS, max(timeout / 8, 0.05))
        # A node that timed out gets twice as long in the next round, because it may only be slow.
        patience = dict.fromkeys(self._rank, 1.0)
        untried: list[str] = []
        failures: dict[str, str] = {}
        # A node's error names the cause, so a later attempt without a response must not hide it.
        earlier: dict[str, str] = {}
        code = None
        untrusted: set[str] = set()
        kind: type[HearthError] = Unavailable
        streaming = False

        def waits() -> Iterator[float]:
            meanwhile()
            if streaming:
                return itertools.takewhile(lambda _: not self.closed,
                                           self._waits(url, STREAM_IDLE_SECONDS, PROBE_SECONDS))
            if is_program:
                # A stopping node fails the probe but completes the run, which cannot be repeated.
                return iter([limit])
            return self._waits(url, limit, interval * patience[url])

        if self.closed:
            raise RuntimeError("the client is closed")
        while True:
            untried = untried or [*self._rank]
            url, retry_after = min(untried, key=self._rank.__getitem__), 0
            may_queue = len(self._rank) in (1, len(failures))
            if is_program:
                headers["Hearth-Queue"] = "true" if may_queue else "false"
                url = random.choice(untried) if may_queue else url
            untried.remove(url)
            limit = wait + (attempt_timeout or self.attempt_timeout) * patience[url]
            if timeout:
                # An attempt without any time would only make a write's outcome unknown.
                limit = min(limit, max(deadline - now(), interval))
            send_timeout = min(limit, 2 * interval * patience[url]) if len(patience) > 1 else limit
            if uncertain:
                # The node refuses the retry if it may have forgotten the first attempt.
                headers["Idempotency-Key-Age"] = str(math.ceil(now() - started))
            try:
                request = httpx.Request(method, url + path, headers=headers, **options)
            except httpx.InvalidURL as error:
                # The endpoint is valid and the rest is percent-encoded, so the URL is too long.
                raise Rejected(f"uri_too_long: {error}. Use a shorter key, name or prefix",
                               "uri_too_long") from None
            try:
                with contextlib.ExitStack() as stack:
                    response = stack.enter_context(
                        self._exchange(url, request, send_timeout, waits))
                    if stream and response.is_success:
                        streaming = True
                        stream.push(stack.pop_all())
                    else:
                        response.read()
            except ERRORS as error:
                if isinstance(error, httpcore.TimeoutException):
                    patience[url] *= 2
                failures[url] = f"{earlier.get(url, '')}{type(error).__name__}: {error}"
                unsent = isinstance(error, httpcore.ConnectError | httpcore.ConnectTimeout)
                uncertain |= is_write and not unsent
                # httpcore has no exception class for certificate errors.
                if "CERTIFICATE_VERIFY_FAILED" in str(error):
                    failures[url] += ". Check HEARTH_CA and the node's certificate"
                    untrusted.add(url)
                    if untrusted == set(self._rank):
                        kind = CertificateError
                        break
                    log.warning("%s: %s", url, failures[url])
            else:
                self._rank[url] = False, 0
                if response.is_success:
                    return response
                if response.headers.get("Content-Type", "").startswith("application/problem+json"):
                    problem = response.json()
                    code, unknown = problem["code"], problem["outcome"] == "unknown"
                    failures[url] = f"{code}: {problem['detail']}"
                    retry = problem["retryable"] or unknown and not is_write
                    # The refusal of an index is cached under the key, so it covers every attempt.
                    uncertain &= "index" not in problem
                else:
                    # The response is from a proxy, whose server errors may hide a node's response.
                    failures[url] = f"status {response.status_code}: {response.text[:200]}"
                    retry = unknown = response.is_server_error
                    code = None
                # Only a replay describes the earlier attempts too.
                uncertain &= "Hearth-Idempotent-Replay" not in response.headers
                uncertain |= is_write and unknown
                if (seconds := response.headers.get("Retry-After", "")).isdecimal():
                    retry_after = int(seconds)
                # The lock decides for itself whether to keep waiting.
                if not retry or code == "lock_taken":
                    kind = Compacted if code == "compacted" else Rejected
                    failures = {url: failures[url]}
                    break
                self._rank[url], earlier[url] = (False, now()), f"{failures[url]}, then "
            if is_program and uncertain:
                break
            if is_program and (untried or not may_queue) and now() < retry_until:
                continue  # One node's overload says nothing about the next.
            pause = retry_after + random.uniform(backoff / 2, backoff)
            backoff = min(backoff * 2, 0.5)
            if now() + pause >= retry_until or self.closed:
                break
            log.debug("retrying %s %s: %s: %s", method, path, url, failures[url])
            time.sleep(pause)
        reasons = "; ".join(f"{url}: {failure}" for url, failure in failures.items())
        if uncertain:
            raise OutcomeUnknown(f"{method} {path} may have been applied: {reasons}", code)
        raise kind(f"{method} {path} failed: {reasons}", code, retry_after)
