"""The conditional operation: a linearizable read or write of one key.

It shares the header, validation, admission and forwarding of all writes. Its record is not computed
by `apply` on any coordinator, though, but decided by Paxos (kvnode.core.requests.conditional).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from kvnode.core.base.codes import ErrorCode
from kvnode.core.writes.operation import Operation
from kvproto.formats.conditional import Action, ConditionalRequest, decode_request, encode_request
from kvproto.formats.reasons import Reason


class Declined(NamedTuple):
    """A replica's refusal to be the proposer of an operation. The refusal had no effect."""

    node: int
    code: ErrorCode
    message: str
    reason: Reason = Reason.OTHER


@dataclass(slots=True)
class Conditional(Operation):
    """Reads, puts, deletes or adds to a key's value, if a condition holds."""

    request: ConditionalRequest
    value: bytes
    """The encoded form of `request`, in which the operation travels."""
    declined: tuple[Declined, ...] = ()
    """The replicas to which this node has already offered the operation. It is never sent."""

    reveals_value = True
    may_forward_twice = False  # One proposer could report a failure while the other succeeds.

    @classmethod
    def of(cls, request: ConditionalRequest) -> Conditional:
        """Return the operation for a request."""
        return cls(request, encode_request(request))

    @classmethod
    def decode(cls, value: bytes) -> Conditional:
        """Return the operation for an encoded request.

        Raises:
            MalformedConditional: The request cannot be decoded.
        """
        return cls(decode_request(value), value)

    @property
    def adds_data(self) -> bool:
        """Whether the operation stores a value, and is therefore refused on a full disk."""
        return self.request.action in (Action.PUT, Action.ADD)
