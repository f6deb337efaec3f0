"""The one exception that fails a run."""

from __future__ import annotations


class Failure(Exception):
    """The product did something that the model does not allow.

    Attributes:
        kind: a short class such as "wrong value". While a sequence is shrunk, a shorter one counts
            only if it fails with the same kind.
    """

    def __init__(self, kind: str, details: str) -> None:
        super().__init__(f"{kind}: {details}")
        self.kind = kind


def brief(data: object) -> str:
    """Return a key or a value in a form that fits into an error message."""
    if isinstance(data, bytes) and len(data) > 40:
        return f"{data[:32]!r}... ({len(data):,} bytes)"
    return repr(data)
