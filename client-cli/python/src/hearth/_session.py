import math
import os
import threading
import weakref
from typing import Self

from ._errors import HearthError, Lost, Rejected
from ._transport import Transport, log, now
from ._types import duration, present, segment

# A waiting lock notices the loss of its session between two polls.
POLL_SECONDS = 2.0


class Session:
    """A session that a thread renews until it is closed, lost or dropped. See `Client.session`."""

    def __init__(self, transport: Transport, ttl: float, name: str | None) -> None:
        self._lease = _Lease(self, transport, ttl, name)
        self.id: int = self._lease.id

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.close()
        if kind is None and self._lease.loss:
            raise self._lease.loss

    @property
    def lost(self) -> bool:
        """Whether the session was closed, has ended or may have expired. Never reverts to false."""
        return self._lease.lost

    def wait_lost(self, timeout: float = math.inf) -> bool:
        """Waits until `lost` is true, or for the timeout. Returns `lost`."""
        return self._lease.wait_lost(timeout)

    def check(self) -> None:
        """Raises `Lost`, with the reason, if `lost` is true."""
        if self.lost:
            raise self._lease.loss or Lost(f"session {self.id} is closed in this process")

    def close(self) -> None:
        """Deletes the session's keys and releases its lock. After a failure, they expire."""
        self._lease.close()


class _Lease:
    """The state of a session, which is separate so that the thread does not keep `owner` alive."""

    def __init__(self, owner: Session, transport: Transport, ttl: float, name: str | None) -> None:
        self._transport, self._ttl = transport, ttl
        self._pid, self._condition = os.getpid(), threading.Condition()
        self.loss: Lost | None = None
        self._closed = False
        # The session certainly lives until this time.
        self._deadline = now() + ttl
        params = present(ttl=duration(ttl), name=name)
        response = transport.write("POST", "/v1/sessions", params=params)
        self.id: int = response.json()["session"]
        self._cluster_id: str | None = response.headers.get("Hearth-Cluster-Id")
        if self._deadline - now() < ttl / 2:
            # A failover delayed the response, so most of the first TTL may be over.
            self._deadline = self._keep_alive(transport.timeout)
        transport.sessions.add(self)
        threading.Thread(target=self._renew, args=[weakref.ref(owner)],
                         name=f"hearth-session-{self.id}", daemon=True).start()

    @property
    def _changed(self) -> threading.Condition:
        # A session stays with the process that renews it, so a child finds it closed.
        if self._pid != os.getpid():
            self._condition, self._closed, self._pid = threading.Condition(), True, os.getpid()
        return self._condition

    @property
    def lost(self) -> bool:
        with self._changed:
            # The renewing thread cannot be relied on here: it may be blocked, or not have run
            # since the process was paused.
            if now() >= self._deadline:
                self.lose(f"no renewal succeeded within the TTL of {self._ttl} s")
            return self._closed or self.loss is not None

    def wait_lost(self, timeout: float = math.inf) -> bool:
        end = now() + timeout
        with self._changed:
            while not self.lost and now() < end:
                # The wait's own clock stops while the machine is suspended.
                self._changed.wait(min(end - now(), self._deadline - now(), 1))
            return self.lost

    def close(self, timeout: float = math.inf) -> None:
        with self._changed:
            if self._closed:
                return
            was_lost, self._closed = self.lost, True
            self._changed.notify_all()
        if timeout <= 0:
            return
        try:
            timeout = min(timeout, self._ttl, self._transport.timeout)
            self._transport.write("DELETE", f"/v1/sessions/{self.id}", timeout=timeout)
        except RuntimeError as error:  # The client was closed first.
            log.debug("session %d will expire: %s", self.id, error)
        except HearthError as error:
            if error.code != "session_not_found":
                log.warning("session %d was not closed, and will expire: %s", self.id, error)
            elif not was_lost and now() < self._deadline:
                self.loss = Lost(f"session {self.id} was closed by another client", error.code)

    def lose(self, reason: object, code: str | None = None) -> None:
        with self._changed:
            if not self._closed and self.loss is None:
                self.loss = Lost(f"session {self.id} is lost: {reason}", code)
                self._changed.notify_all()

    def _keep_alive(self, timeout: float) -> float:
        # Short attempts leave time to try another node before the session expires.
        attempt_timeout = min(self._ttl / 4, self._transport.attempt_timeout)
        sent = now()
        response = self._transport.send("POST", f"/v1/sessions/{self.id}/keepalive",
                                        timeout=timeout, attempt_timeout=attempt_timeout)
        if response.headers.get("Hearth-Cluster-Id") != self._cluster_id:
            self.lose("the cluster was restored from a backup, which drops all locks")
        return sent + self._ttl

    def _renew(self, owner: weakref.ref[Session]) -> None:
        try:
            margin = self._ttl * 2 / 3
            # The owner is polled, because a finalizer can run anywhere, and must not take locks.
            while not self.wait_lost(min(self._deadline - margin - now(), 1)):
                if owner() is None:
                    log.warning("closing session %d, which is no longer referenced. "
                                "Hold a session or lock in a `with` block", self.id)
                    self.close()
                elif now() >= self._deadline - margin:
                    deadline = self._keep_alive(self._deadline - now())
                    with self._changed:
                        if not self.lost:
                            self._deadline = deadline
        except Exception as error:  # The owner gets every failure as `Lost`.
            self.lose(error, error.code if isinstance(error, HearthError) else None)
        finally:
            self._transport.sessions.discard(self)


class Lock(Session):
    """A held lock, with a session of its own. `token` is its fencing token. See `Client.lock`."""

    def __init__(self, transport: Transport, name: str, ttl: float, wait: float,
                 value: str | None = None) -> None:
        self.name, end = name, now() + wait
        super().__init__(transport, ttl, None)
        try:
            self.token = self._acquire(transport, end, value)
        except BaseException:
            # This also undoes a grant whose response was lost.
            self.close()
            raise

    def _acquire(self, transport: Transport, end: float, value: str | None) -> int:
        path = f"/v1/{'locks' if value is None else 'elections'}/{segment(self.name)}"
        while True:
            wait = max(0, min(end - now(), POLL_SECONDS))
            # `keep` preserves the queue position between polls.
            queue = {"wait": duration(wait), "keep": True} if wait else {}
            try:
                response = transport.send("PUT", path, params={"session": self.id, **queue},
                                          content=value, wait=wait)
            except Rejected as error:
                if error.code == "session_not_found":
                    self._lease.lose(error, error.code)
                self.check()
                if error.code != "lock_taken" or now() >= end:
                    raise
            else:
                self.check()
                return int(response.json()["token"])
