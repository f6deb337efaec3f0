"""The kinds of operation, and the properties that decide how the engine handles each.

To add an operation, add its kind here, a function that builds it to `kvclient._calls.validation`,
and its public method to one of the `kvclient._api.async_*` modules. If its result needs decoding,
add that to `kvclient._calls.responses`.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cache
from typing import Final

from kvproto import kv_pb2 as pb


@dataclass(frozen=True, slots=True, eq=False)
class Kind:
    """One kind of operation.

    Attributes:
        name: The name, for debugging.
        is_put: Whether the operation travels in the `puts` columns of a frame.
        is_write: Whether the operation can change its key, so that its outcome can be uncertain.
        flag: The bit that identifies the kind in the `flags` column; 0 for a plain get or put.
        has_ttl: Whether the write gets an expiry time, from its own TTL or from the keyspace's.
        may_restamp: Whether the write is redone with a higher timestamp and a new write id if a
            replica holds a newer version.
        is_conditional: Whether the key's Paxos proposer decides the operation; see
            `kvclient._routing.conditional`.
        needs_first_replica: Whether rival operations must meet at one coordinator. The operation
            then goes to the key's first replica, and is never hedged.
        is_mergeable: Whether the write id gets the mark of `kvproto.formats.mergeable`.
        keeps_expiry: Whether the coordinator gives the put the expiry that it finds on the key.
        is_optional: Whether the call can go on without the result. The operation then fails as
            soon as one node misses its quorum, and gets only a share of the call's time.
        follows_session: Whether the request carries what the session has seen of the key.
        is_resumed: Whether the operation is a further attempt of a write that ended as uncertain.
    """

    name: str
    is_put: bool = True
    is_write: bool = True
    flag: int = 0
    has_ttl: bool = True
    may_restamp: bool = True
    is_conditional: bool = False
    needs_first_replica: bool = False
    is_mergeable: bool = False
    keeps_expiry: bool = False
    is_optional: bool = False
    follows_session: bool = True
    is_resumed: bool = False


@cache
def optional(kind: Kind) -> Kind:
    """Return the variant of a kind that fails as soon as a node misses its quorum."""
    return replace(kind, name=f"optional {kind.name}", is_optional=True)


@cache
def keeping_expiry(kind: Kind) -> Kind:
    """Return the variant of a put that keeps its key's expiry.

    It goes to the coordinator of the key's touches, so that none comes between its read and its
    write.
    """
    name = f"{kind.name} that keeps the expiry"
    return replace(kind, name=name, keeps_expiry=True, needs_first_replica=True)


@cache
def resumed(kind: Kind) -> Kind:
    """Return the variant of a kind that keeps the identity and the context of an earlier write."""
    return replace(kind, may_restamp=False, follows_session=False, is_resumed=True)


GET: Final = Kind("get", is_put=False, is_write=False, has_ttl=False, may_restamp=False)
PUT: Final = Kind("put")
DELETE: Final = Kind("delete", flag=pb.PUT_DELETE, has_ttl=False)
PEEK: Final = replace(GET, name="peek")
"""A get that does not count as a use of its key for eviction."""
OPTIONAL_GET: Final = optional(GET)
SESSIONLESS_GET: Final = replace(OPTIONAL_GET, name="sessionless get", follows_session=False)
MERGEABLE_PUT: Final = replace(PUT, name="mergeable put", is_mergeable=True)
MERGEABLE_DELETE: Final = replace(DELETE, name="mergeable delete", is_mergeable=True)
FILL: Final = Kind("fill", flag=pb.PUT_EXPLICIT, may_restamp=False, needs_first_replica=True)
"""The put of a value that `get_or_set` has computed. See `kvproto.formats.fills`."""
TOUCH: Final = Kind("touch", flag=pb.PUT_TOUCH, needs_first_replica=True)
"""Another coordinator's touch of a counter could give two of its increments the same number."""
INCREMENT: Final = Kind("increment", flag=pb.PUT_INCREMENT)
"""A caller's increment. It is not sent itself, but added to its counter's next `COUNTER_TOTAL`."""
COUNTER_TOTAL: Final = Kind(
    "counter total", flag=pb.PUT_INCREMENT, may_restamp=False, needs_first_replica=True
)
"""The sum of this client's increments of one counter. See `kvclient._routing.increments`."""
CONDITIONAL_WRITE: Final = Kind(
    "conditional write",
    flag=pb.PUT_CONDITIONAL,
    has_ttl=False,  # The TTL is part of the encoded request.
    may_restamp=False,
    is_conditional=True,
    needs_first_replica=True,
    follows_session=False,  # The operation reads a quorum itself.
)
CONDITIONAL_READ: Final = replace(CONDITIONAL_WRITE, name="conditional read", is_write=False)
