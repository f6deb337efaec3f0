"""Ids for the requests and scans that a node starts on its own initiative.

    12 bits: tag | 52 bits: sequence number

The tag identifies the sender within this process (kvnode.core.jobs.service). All senders share one
sequence, which starts at a position derived from the process's random actor id. A peer with a slow
disk can still respond to an earlier process, and that response must match no current request.

Client operations have ids of their own (kvnode.core.quorum.operations). Every release treats an id
above `OPERATION_ID_MAX` as background work, so one of a tag's top two bits must be set.
"""

from __future__ import annotations

_SEQUENCE_BITS = 52
_SEQUENCE_MASK = (1 << _SEQUENCE_BITS) - 1
TAG_MASK = (1 << 64) - 1 - _SEQUENCE_MASK


def make_tag(label: int, number: int) -> int:
    """Return the tag, shifted into place, for a 4-bit job label and an 8-bit service number."""
    assert 0b0100 <= label <= 0b1111
    assert 0 <= number <= 0xFF
    return (label << 8 | number) << _SEQUENCE_BITS


CLIENT_SCAN_TAG = make_tag(0b0101, 0)
"""The tag of the requests and scans that serve a client's scan. No service has the number 0."""


def label_of(request_id: int) -> int:
    """Return the job label in an id."""
    return request_id >> 60


class RequestIdAllocator:
    """Allocates the background ids of one process."""

    __slots__ = ("_last",)

    def __init__(self, actor: int) -> None:
        self._last = (actor & 0xFFFF_FFFF) << 24

    @property
    def last(self) -> int:
        """A counter that rises with each allocated id. It orders other events relative to them."""
        return self._last

    def next(self, tag: int) -> int:
        """Return a new id with this tag."""
        self._last += 1
        return tag | self._last & _SEQUENCE_MASK
