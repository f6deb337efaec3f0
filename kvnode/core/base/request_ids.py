"""Ids for the requests that a node starts on its own initiative.

    12 bits: tag | 52 bits: sequence number

The tag names the sending job (kvnode.core.tasks.request_tags). All jobs share one sequence, which
starts at a position derived from the process's random actor id. The start is random because a peer
with a slow disk may still respond to this node's previous process, and such a response must match
no current request.

Client operations have ids of their own (kvnode.core.requests.quorum.operations). Every release
treats an id above `OPERATION_ID_MAX` as background work, so one of a tag's top two bits must be
set.
"""

from __future__ import annotations

_SEQUENCE_BITS = 52
_SEQUENCE_MASK = (1 << _SEQUENCE_BITS) - 1
TAG_MASK = (1 << 64) - 1 - _SEQUENCE_MASK
_CLIENT_SCANS = 0b0101
CLIENT_SCAN_TAG = _CLIENT_SCANS << 60
"""The tag of the peer requests that serve a client's scan or a call of the change feed."""


def label_of(request_id: int) -> int:
    """Return the top 4 bits of a request id."""
    return request_id >> 60


def is_client_request(request_id: int) -> bool:
    """Return whether a client's operation awaits the response to the request with this id."""
    return request_id > 0 and label_of(request_id) < 0b0100


class RequestIdAllocator:
    """Allocates ids for background requests. Ids differ across restarts, so a late response matches
    no new request.
    """

    __slots__ = ("_last",)

    def __init__(self, actor: int) -> None:
        self._last = (actor & 0xFFFF_FFFF) << 24

    @property
    def last(self) -> int:
        """The sequence number of the latest id. Callers record it to find out later whether a
        request was sent before or after an event.
        """
        return self._last

    def advance(self) -> int:
        """Begin a new sequence number, and return it as `last` will."""
        self._last += 1
        return self._last

    def next(self, tag: int) -> int:
        """Return a new request id whose top bits are `tag`."""
        return tag | self.advance() & _SEQUENCE_MASK
