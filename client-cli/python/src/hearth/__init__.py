"""A thread-safe client for Hearth. Start with `Client`. All durations are in seconds."""

from . import op
from ._client import Client
from ._errors import (
    CertificateError, Compacted, HearthError, Lost, OutcomeUnknown, Rejected, Unavailable,
)
from ._session import Lock, Session
from ._types import Entry, Event, Listing, OpResult, ProgramOutput, TxnResult

__all__ = [
    "CertificateError", "Client", "Compacted", "Entry", "Event", "HearthError", "Listing", "Lock",
    "Lost", "OpResult", "OutcomeUnknown", "ProgramOutput", "Rejected", "Session", "TxnResult",
    "Unavailable", "op",
]
