"""An HTTP connection whose reads can be resumed after a timeout, which those of httpx cannot."""

import contextlib
import os
import ssl
import urllib.request
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Self

import httpcore
import httpx

from ._settings import is_loopback

ERRORS = (httpcore.TimeoutException, httpcore.NetworkError, httpcore.RemoteProtocolError,
          httpcore.ProxyError, httpx.DecodingError)
# Sockets do not accept an infinite timeout.
SEND_SECONDS_MAX = 86400

# Yields the successive timeouts of one read, which fails after the last.
Waits = Callable[[], Iterable[float]]


class Connection:
    """A connection to one endpoint, for one thread at a time. It closes when it is dropped."""

    def __init__(self, url: str, tls: ssl.SSLContext) -> None:
        self._backend = _Backend()
        self._pool = httpcore.ConnectionPool(tls, proxy=_proxy(httpx.URL(url)), keepalive_expiry=5,
                                             network_backend=self._backend)

    def close(self) -> None:
        self._pool.close()

    @contextlib.contextmanager
    def exchange(self, request: httpx.Request, send_timeout: float,
                 waits: Waits) -> Iterator[httpx.Response]:
        """Yields the response, whose body can be read until the block ends."""
        self._backend.waits = waits
        send_timeout = min(send_timeout, SEND_SECONDS_MAX)
        try:
            with self._pool.stream(
                request.method, str(request.url), headers=request.headers.raw,
                content=request.read() or None,
                extensions={"timeout": {"connect": send_timeout, "write": send_timeout}},
            ) as reply:
                yield httpx.Response(reply.status, headers=reply.headers,
                                     content=reply.iter_stream())
        finally:
            # The function refers to the connection's owner, and a cycle would keep both alive.
            del self._backend.waits


def _proxy(url: httpx.URL) -> httpcore.Proxy | None:
    proxies = urllib.request.getproxies()
    address = proxies.get(url.scheme) or proxies.get("all")
    # urllib compares the entries of NO_PROXY as text, and they may also be URLs or a wildcard.
    hosts = url.host, url.netloc.decode()
    names = "*", *hosts, *(f"{url.scheme}://{host}" for host in hosts)
    # A proxy would carry the credentials for a local node to another machine, unencrypted.
    if not address or is_loopback(url.host) or any(map(urllib.request.proxy_bypass, names)):
        return None
    proxy = httpx.Proxy(address if "://" in address else f"http://{address}")
    return httpcore.Proxy(str(proxy.url), proxy.auth)


class _Backend(httpcore.SyncBackend):
    waits: Waits

    def connect_tcp(self, *arguments: Any, **options: Any) -> httpcore.NetworkStream:
        return _Stream(super().connect_tcp(*arguments, **options), self)


class _Stream(httpcore.NetworkStream):
    def __init__(self, stream: httpcore.NetworkStream, backend: _Backend) -> None:
        self._stream, self._backend = stream, backend
        _streams.add(self)

    def read(self, max_bytes: int, timeout: float | None = None) -> bytes:
        for wait in self._backend.waits():
            with contextlib.suppress(httpcore.ReadTimeout):
                # A timeout of zero would make the socket non-blocking.
                return self._stream.read(max_bytes, max(wait, 0.001))
        raise httpcore.ReadTimeout("the node did not respond")

    def write(self, buffer: bytes, timeout: float | None = None) -> None:
        self._stream.write(buffer, timeout)

    def start_tls(self, *arguments: Any, **options: Any) -> Self:
        self._stream = self._stream.start_tls(*arguments, **options)
        return self

    def get_extra_info(self, info: str) -> Any:
        return self._stream.get_extra_info(info)

    def close(self) -> None:
        self._stream.close()

    __del__ = close


_streams: weakref.WeakSet[_Stream] = weakref.WeakSet()


def _close_inherited() -> None:
    # A child's copy of a socket would keep a watch open on the node after the parent closed it.
    for stream in _streams:
        stream.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_inherited)
