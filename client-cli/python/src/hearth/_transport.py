import contextlib
import logging
import math
import os
import random
import re
import ssl
import time
import uuid
from collections.abc import Iterator
from typing import Any

import httpx

from ._errors import CertificateError, Compacted, HearthError, OutcomeUnknown, Rejected, Unavailable

log = logging.getLogger("hearth")


def now() -> float:
    # On Linux, the monotonic clock stops while the machine is suspended, but TTLs keep running.
    clock = getattr(time, "CLOCK_BOOTTIME", None)
    return time.monotonic() if clock is None else time.clock_gettime(clock)


class Transport:
    """Failover between endpoints, and the retry rule."""

    def __init__(self, urls: list[str], headers: dict[str, str], tls: ssl.SSLContext,
                 timeout: float, attempt_timeout: float) -> None:
        self.timeout, self.attempt_timeout, self.closed = timeout, attempt_timeout, False
        self._urls, self._headers, self._tls = urls, headers, tls
        self._preferred = 0
        # The idle clients and their process. A mutex could stay locked in the child of a fork.
        self._pool: tuple[int, list[httpx.Client]] = os.getpid(), []

    def close(self) -> None:
        self.closed = True
        with contextlib.suppress(IndexError):
            while True:
                self._pool[1].pop().close()

    @contextlib.contextmanager
    def borrow(self) -> Iterator[httpx.Client]:
        """Lends an httpx client to one thread.

        A shared pool can close an idle connection just as another thread starts to use it, and
        its connection limit would let watches and lock waits delay keepalives.
        """
        if self.closed:
            raise RuntimeError("the client is closed")
        # Processes that share a connection read each other's responses.
        if self._pool[0] != os.getpid():
            self._pool = os.getpid(), []
        idle = self._pool[1]
        try:
            http = idle.pop()
        except IndexError:
            http = httpx.Client(headers=self._headers, verify=self._tls)
        try:
            yield http
        finally:
            idle.append(http)
            if self.closed:
                self.close()

    def write(self, method: str, path: str, key: str | None = None,
              headers: dict[str, str] | None = None, **options: Any) -> httpx.Response:
        """Sends a request with an idempotency key, so that it is applied at most once."""
        key = str(uuid.uuid4()) if key is None else key
        # HTTP trims header values, so "a " would be mistaken for a repetition of "a".
        if not re.fullmatch(r"[!-~]{1,128}", key):
            raise ValueError(f"idempotency key {key!r} must be 1 to 128 visible ASCII characters")
        return self.send(method, path, {**(headers or {}), "Idempotency-Key": key}, **options)

    def send(self, method: str, path: str, headers: dict[str, str] | None = None, *,
             timeout: float | None = None, attempt_timeout: float | None = None,
             stream: httpx.Client | None = None, **options: Any) -> httpx.Response:
        """Returns the first successful response. The request must be safe to repeat.

        With a borrowed client as `stream`, the caller reads and closes the response.
        """
        headers = dict(headers or {})
        is_write, uncertain = "Idempotency-Key" in headers, False
        started, index, backoff = now(), self._preferred, 0.02
        deadline = started + (self.timeout if timeout is None else timeout)
        failures: dict[str, str] = {}
        untrusted: set[str] = set()
        kind: type[HearthError] = Unavailable
        while True:
            url, code, retry_after = self._urls[index], None, 0
            if uncertain:
                # The node refuses the retry if it may have forgotten the first attempt.
                headers["Idempotency-Key-Age"] = str(math.ceil(now() - started))
            try:
                with contextlib.nullcontext(stream) if stream else self.borrow() as http:
                    request = http.build_request(
                        method, url + path, headers=headers,
                        timeout=attempt_timeout or self.attempt_timeout, **options)
                    response = http.send(request, stream=stream is not None)
                    if response.is_success:
                        self._preferred = index
                        return response
                    with contextlib.closing(response):
                        response.read()
            except (httpx.LocalProtocolError, httpx.UnsupportedProtocol):
                raise  # The request is malformed, so no other node can accept it.
            except httpx.RequestError as error:
                failures[url] = f"{type(error).__name__}: {error}"
                unsent = isinstance(error, httpx.ConnectError | httpx.ConnectTimeout)
                uncertain |= is_write and not unsent
                # httpx has no exception class for certificate errors.
                if "CERTIFICATE_VERIFY_FAILED" in str(error):
                    failures[url] += ". Check HEARTH_CA and the node's certificate"
                    untrusted.add(url)
                    if untrusted == set(self._urls):
                        kind = CertificateError
                        break
                    log.warning("%s: %s", url, failures[url])
            else:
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
            pause = retry_after + random.uniform(backoff / 2, backoff)
            index, backoff = (index + 1) % len(self._urls), min(backoff * 2, 0.5)
            self._preferred = index
            if now() + pause >= deadline:
                break
            log.debug("retrying %s %s: %s: %s", method, path, url, failures[url])
            time.sleep(pause)
        reasons = "; ".join(f"{url}: {failure}" for url, failure in failures.items())
        if uncertain:
            raise OutcomeUnknown(f"{method} {path} may have been applied: {reasons}", code)
        raise kind(f"{method} {path} failed: {reasons}", code, retry_after)
