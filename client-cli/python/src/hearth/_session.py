import math
import os
import threading
from typing import Self

from ._errors import HearthError, Lost, Rejected
from ._transport import Transport, log, now
from ._types import duration, present, segment

# A waiting lock notices the loss of its session, or an unresponsive node, between two polls.
POLL_SECONDS = 2.0


class Session:
    """A session that a thread renews until it is closed or lost. See `Client.session`."""

    def __init__(self, transport: Transport, ttl: float, name: str | None) -> None:
        self._transport, self._ttl = transport, ttl
        self._pid, self._condition = os.getpid(), threading.Condition()
        self._loss: Lost | None = None
        self._closed = False
        # The session certainly lives until this time.
        self._deadline = now() + ttl
        params = present(ttl=duration(ttl), name=name)
        self.id: int = transport.write("POST", "/v1/sessions", params=params).json()["session"]
        if self._deadline - now() < ttl / 2:
            # A failover delayed the response, so most of the first TTL may be over.
            self._deadline = self._keep_alive(transport.timeout)
        threading.Thread(target=self._renew, name=f"hearth-session-{self.id}", daemon=True).start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.close()
        if kind is None and self._loss:
            raise self._loss

    @property
    def _changed(self) -> threading.Condition:
        # A session stays with the process that renews it, so a child finds it closed.
        if self._pid != os.getpid():
            self._condition, self._closed, self._pid = threading.Condition(), True, os.getpid()
        return self._condition

    @property
    def lost(self) -> bool:
        """Whether the session was closed, has ended or may have expired. Never reverts to false."""
        with self._changed:
            # The renewing thread cannot be relied on here: it may be blocked, or not have run
            # since the process was paused.
            if now() >= self._deadline:
                self._lose(f"no renewal succeeded within the TTL of {self._ttl} s")
            return self._closed or self._loss is not None

    def wait_lost(self, timeout: float = math.inf) -> bool:
        """Waits until `lost` is true, or for the timeout. Returns `lost`."""
        end = now() + timeout
        with self._changed:
            while not self.lost and now() < end:
                # The wait's own clock stops while the machine is suspended.
                self._changed.wait(min(end - now(), self._deadline - now(), 1))
            return self.lost

    def check(self) -> None:
        """Raises `Lost`, with the reason, if `lost` is true."""
        if self.lost:
            raise self._loss or Lost(f"session {self.id} is closed in this process")

    def close(self) -> None:
        """Deletes the session's keys and releases its lock. After a failure, they expire."""
        with self._changed:
            if self._closed:
                return
            was_lost, self._closed = self.lost, True
            self._changed.notify_all()
        try:
            timeout = min(self._ttl, self._transport.timeout)
            self._transport.write("DELETE", f"/v1/sessions/{self.id}", timeout=timeout)
        except HearthError as error:
            if error.code != "session_not_found":
                log.warning("session %d was not closed, and will expire: %s", self.id, error)
            elif not was_lost and now() < self._deadline:
                self._loss = Lost(f"session {self.id} was closed by another client", error.code)

    def _lose(self, reason: object, code: str | None = None) -> None:
        with self._changed:
            if not self._closed and self._loss is None:
                self._loss = Lost(f"session {self.id} is lost: {reason}", code)
                self._changed.notify_all()

    def _keep_alive(self, timeout: float) -> float:
        # Short attempts leave time to try another node before the session expires.
        attempt_timeout = min(self._ttl / 4, self._transport.attempt_timeout)
        sent = now()
        self._transport.send("POST", f"/v1/sessions/{self.id}/keepalive", timeout=timeout,
                             attempt_timeout=attempt_timeout)
        return sent + self._ttl

    def _renew(self) -> None:
        try:
            while not self.wait_lost(self._deadline - self._ttl * 2 / 3 - now()):
                deadline = self._keep_alive(self._deadline - now())
                with self._changed:
                    if not self.lost:
                        self._deadline = deadline
        except Exception as error:  # The owner gets every failure as `Lost`.
            self._lose(error, error.code if isinstance(error, HearthError) else None)


class Lock(Session):
    """A held lock, with a session of its own. `token` is its fencing token. See `Client.lock`."""

    def __init__(self, transport: Transport, name: str, ttl: float, wait: float,
                 value: str | None = None) -> None:
        self.name, end = name, now() + wait
        super().__init__(transport, ttl, None)
        try:
            self.token = self._acquire(end, value)
        except BaseException:
            # This also undoes a grant whose response was lost.
            self.close()
            raise

    def _acquire(self, end: float, value: str | None) -> int:
        path = f"/v1/{'locks' if value is None else 'elections'}/{segment(self.name)}"
        while True:
            wait = max(0, min(end - now(), POLL_SECONDS))
            # `keep` preserves the queue position between polls.
            queue = {"wait": duration(wait), "keep": True} if wait else {}
            try:
                response = self._transport.send(
                    "PUT", path, params={"session": self.id, **queue}, content=value,
                    attempt_timeout=wait + self._transport.attempt_timeout)
            except Rejected as error:
                if error.code == "session_not_found":
                    self._lose(error, error.code)
                self.check()
                if error.code != "lock_taken" or now() >= end:
                    raise
            else:
                self.check()
                return int(response.json()["token"])
