"""Decides which writes a keyspace refuses once it has reached its `max_bytes`.

Only a write's coordinator decides, by its own count (kvnode.core.replica.live_bytes). Replication,
hints and repairs are never refused, so the limit cannot make replicas differ. Neither are the
writes of a command that has been admitted as a whole (kvnode.core.replica.space).

A client must be able to free space. Some ways of doing so store a little first: a pop stores a
claim, a trim stores the stream's marker, and a released lock is passed on to its first waiter.
"""

from __future__ import annotations

from kvnode.core.keys import StorageKey, called, is_part
from kvnode.core.messages.events import ClientWrite, ErrorCode
from kvnode.core.replica.replica import Replica, UnreadableRecord
from kvnode.core.ring.topology import Evict
from kvnode.core.typed_keys import MEMBER_MARK, KeyType, is_pop_claim
from kvnode.core.versions.dvvset import Version
from kvnode.core.versions.types.counter import COUNTER
from kvnode.core.versions.types.table import visible
from kvnode.core.writes.conditional import Conditional
from kvnode.core.writes.join import Join
from kvnode.core.writes.put import Delete, Put
from kvnode.core.writes.rewrite import Rewrite, RewriteDelete
from kvnode.core.writes.touch import Touch
from kvproto.formats.conditional import Action, Condition, ConditionalRequest
from kvproto.formats.parts import is_card_key, part_index
from kvproto.formats.reserved import is_lease_key

_BOOKKEEPING = (MEMBER_MARK + KeyType.STREAM.letter, MEMBER_MARK + b"j")
"""The entry keys of a stream's marker and of a sorted set's bounds."""


def limit_refusal(replica: Replica, write: ClientWrite) -> tuple[ErrorCode, str] | None:
    """Return why a write to a keyspace with a size limit is refused, or None if it may proceed."""
    keyspace = write.keyspace
    if keyspace.evict is not Evict.NONE or write.moment.is_admitted:
        return None
    size = replica.live_bytes.total(keyspace.stored)
    if (least := _least_value_bytes(write)) > keyspace.max_bytes:
        return ErrorCode.STORAGE_FULL, (
            f"keyspace {keyspace.name} is too small: the value has at least {least:,} bytes, and "
            f"max_bytes is {keyspace.max_bytes:,}; raise the limit"
        )
    if size < keyspace.max_bytes or not _adds_data(replica, write):
        return None
    return ErrorCode.STORAGE_FULL, (
        f"keyspace {keyspace.name} is full: a node holds {size:,} bytes of it, and max_bytes is "
        f"{keyspace.max_bytes:,}; delete keys or raise the limit"
    )


def _least_value_bytes(write: ClientWrite) -> int:
    """Return how large a value must be to have the part that is being put, or else 0.

    Parts do not count, so an upload could otherwise exceed the limit by any amount.
    """
    if not (isinstance(write.operation, Put) and is_part(write.key)):
        return 0
    name = called(write.key)
    if is_card_key(name) or is_lease_key(name):
        return 0
    return (part_index(name) + 1) * len(write.operation.value)


def _adds_data(replica: Replica, write: ClientWrite) -> bool:
    key, name, operation = write.key, called(write.key), write.operation
    match operation:
        case Delete() | RewriteDelete() | Touch():
            return False
        case Put() if is_part(key):  # A large value's card is rewritten before its parts go.
            return not _local_values(replica, key)
        case Put():
            return name not in _BOOKKEEPING
        case Rewrite():
            return name not in _BOOKKEEPING and not is_pop_claim(name, operation.value)
        case Join() if operation.value[0] == COUNTER.tag:
            count = COUNTER.decode(operation.value[1:])
            if (header := count.header) is None:  # Only a put of a new value adds data.
                base = count.base
                return bool(base and base.value and base.write_id == write.write_id)
            has_type = header.type_at(replica.wall_ms) is not None
            return has_type and not _local_values(replica, key)
        case Conditional(request):
            is_exempt = is_lease_key(name) or is_pop_claim(name, request.value)
            return operation.adds_data and not is_exempt and _enlarges(replica, key, request)
        case _:
            return True


def _enlarges(replica: Replica, key: StorageKey, request: ConditionalRequest) -> bool:
    """Return whether a conditional put or add can create a value or make one longer."""
    may_create = request.condition in (Condition.NONE, Condition.ABSENT)
    if may_create or request.action is Action.ADD or not replica.has_fetched(key):
        return True
    return any(
        len(request.value) > len(each.value)
        for each in _local_values(replica, key)
        # A request for another version fails, and its client needs to learn the current one.
        if request.condition is not Condition.VERSION or each.timestamp == request.version
    )


def _local_values(replica: Replica, key: StorageKey) -> list[Version]:
    """Return a key's live values on this node, or none if they are unknown."""
    try:
        versions = visible(replica.peek(key), replica.wall_ms) if replica.has_fetched(key) else ()
    except UnreadableRecord:
        return []
    return [each for each in versions if not each.is_absence(replica.wall_ms)]
