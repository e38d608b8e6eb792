class HearthError(Exception):
    """`code` is the server's error code, such as `lock_lost`, or None if there is none.

    `retry_after` is the time that the server suggests to wait, in seconds, or 0.
    """

    def __init__(self, message: str, code: str | None = None, retry_after: int = 0) -> None:
        super().__init__(message)
        self.code, self.retry_after = code, retry_after


class Rejected(HearthError):
    """The cluster rejected the request. It was not applied."""


class Compacted(Rejected):
    """The requested revision is no longer in the history. List the keys again."""


class Unavailable(HearthError):
    """No node completed the request in time. It was not applied."""


class CertificateError(HearthError):
    """No endpoint has a trusted certificate. The request was not sent."""


class OutcomeUnknown(HearthError):
    """The write may have been applied, or may still be. `code` describes only the last response."""


class Lost(HearthError):
    """A session or lock has ended or may have expired. Another process may hold the lock."""
