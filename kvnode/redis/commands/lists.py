"""The commands on lists. They check their arguments, and run the rest at the key's home."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from kvnode.core.keys import encode_key
from kvnode.core.typed_keys import KeyType
from kvnode.redis.execution.table import (
    MOVES,
    ONE_KEY,
    READS,
    READS_AND_WRITES,
    TWO_KEYS,
    WRITES,
    Availability,
    Keys,
    Order,
    command,
    counted_keys,
)
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.arguments import INT64_MAX, integer, integer_or_none, syntax_error
from kvnode.redis.protocol.replies import NULL_ARRAY, OK, CommandError, Reply, WrongArity
from kvnode.redis.state.list_entries import CLAIM_BYTES
from kvnode.redis.state.session import Session
from kvnode.redis.state.terms import HeldClaims
from kvnode.redis.typed.blocking import block, has_left, timeout_of
from kvnode.redis.typed.homes import Procedure
from kvnode.redis.typed.keys import TypedKey
from kvnode.redis.typed.lists import procedures, pushes, removals, takers
from kvnode.redis.typed.lists.claims import POP_ITEMS_MAX
from kvnode.redis.typed.lists.loans import borrow_if_alone, call_list, may_borrow
from kvnode.redis.typed.summaries import SKIP_COST
from kvproto.formats.reasons import Reason

_LEFT, _RIGHT = b"", b"1"
_ENDS = {b"LEFT": _LEFT, b"RIGHT": _RIGHT}
_KEYS_AND_TIMEOUT = Keys(1, -2, 1)

_PUSH = (
    f"An item must be {CLAIM_BYTES} bytes smaller than `value_bytes`. Items that were pushed on "
    "both sides of a partition merge in the order of their timestamps."
)
_IN_DOUBT = (
    "If the client's node fails around the time of the reply, the item is offered again later "
    "(see `pop_in_doubt`)."
)
_POP = (
    f"It takes at most {POP_ITEMS_MAX:,} items, and stops at about 8 MiB or after twice "
    f"`timeout_ms`. {_IN_DOUBT}"
)
_FAIRNESS = (
    "A waiting client is served shortly after the push, so another command can see or take the "
    "item first. Clients that wait on different nodes are served in no particular order."
)
_MOVE = "A move that a failure has interrupted is completed later."
_SEARCH = "Its time grows with the number of items that it compares."

_read = partial(
    command, keys=ONE_KEY, roles=READS, order=Order.READ, availability=Availability.READ
)
_merging = partial(command, keys=ONE_KEY, roles=WRITES, availability=Availability.MERGE)
_deciding = partial(command, keys=ONE_KEY, roles=WRITES, availability=Availability.MAJORITY)
_taking = partial(command, roles=READS_AND_WRITES, availability=Availability.MAJORITY)


# ---- adding ----------------------------------------------------------------------------------


@_merging("LPUSH", -3, order=Order.PUSH, differences=_PUSH)
def lpush(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Add items at the left end of a list, and return its length."""
    return _push(session, arguments, _LEFT, must_exist=False)


@_merging("RPUSH", -3, order=Order.PUSH, differences=_PUSH)
def rpush(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Add items at the right end of a list, and return its length."""
    return _push(session, arguments, _RIGHT, must_exist=False)


@_merging("LPUSHX", -3, differences="As LPUSH.")
def lpushx(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Add items at the left end of a list that exists, and return its length."""
    return _push(session, arguments, _LEFT, must_exist=True)


@_merging("RPUSHX", -3, differences="As RPUSH.")
def rpushx(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Add items at the right end of a list that exists, and return its length."""
    return _push(session, arguments, _RIGHT, must_exist=True)


@_merging(
    "LINSERT", 5,
    differences=f"{_SEARCH} At least 3,000 items can be inserted between the same two neighbours.",
)  # fmt: skip
def linsert(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Add an item before or after another, and return the list's length."""
    if (where := arguments[2].upper()) not in (b"BEFORE", b"AFTER"):
        raise syntax_error()
    _require_storable(session, arguments[4:])
    is_after = b"1" * (where == b"AFTER")
    return _edit(session, arguments[1], procedures.list_insert, is_after, *arguments[3:])


@_deciding("LSET", 4, differences=SKIP_COST)
def lset(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Replace the item at an index of a list."""
    key, index, item = arguments[1:]
    if integer_or_none(index) is None and not (yield from llen(session, arguments)):
        raise CommandError("no such key", reason=Reason.NO_SUCH_INDEX)
    _require_storable(session, [item])
    yield from _edit(session, key, procedures.list_set, b"%d" % integer(index), item)
    return OK


def _push(session: Session, arguments: list[bytes], end: bytes, must_exist: bool) -> Steps[Reply]:
    _, key, *items = arguments
    _require_storable(session, items)
    _used(session, key)
    if must_exist and not (yield from procedures.exists(session, key)):
        return 0
    return (yield from pushes.push(session, key, end, items))


def _require_storable(session: Session, items: Sequence[bytes]) -> None:
    """Refuse an item that would not fit into its claim."""
    size, most = max(map(len, items)), max(0, session.host.limits.value_bytes - CLAIM_BYTES)
    if size > most:
        raise CommandError(f"an item of a list must be at most {most:,} bytes, got {size:,}")


# ---- reading ---------------------------------------------------------------------------------


@_read(
    "LLEN", 2, is_metadata=True,
    differences="After a node failure or a partition, the length can be out of date until the "
    "next pass over the list.",
)  # fmt: skip
def llen(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the length of a list."""
    return _call(session, arguments[1], procedures.list_length)


@_read("LRANGE", 4, differences=f"It returns at most 100,000 items. {SKIP_COST}")
def lrange(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the items of a list from one index to another."""
    return _call(session, arguments[1], procedures.list_range, *_integers(arguments[2:]))


@_read("LINDEX", 3, differences=SKIP_COST)
def lindex(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the item at an index of a list."""
    if integer_or_none(arguments[2]) is None and not (yield from llen(session, arguments)):
        return None
    index = _integers(arguments[2:])
    item: bytes | None = yield from _call(session, arguments[1], procedures.list_index, *index)
    return item


@_read("LPOS", -3, differences=_SEARCH)
def lpos(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the index of an item in a list, or several of its indexes."""
    options: dict[bytes, int] = {}
    for at in range(3, len(arguments), 2):
        name = arguments[at].upper()
        if name not in (b"RANK", b"COUNT", b"MAXLEN") or at + 1 == len(arguments):
            raise syntax_error()
        if name == b"RANK":
            options[name] = _rank(arguments[at + 1])
        else:
            options[name] = _at_least(0, arguments[at + 1], f"{name.decode()} can't be negative")
    numbers = options.get(b"RANK", 1), options.get(b"COUNT", 1), options.get(b"MAXLEN", 0)
    found = yield from _call(
        session, arguments[1], procedures.list_find, arguments[2], *(b"%d" % n for n in numbers)
    )
    reply: Reply = found if b"COUNT" in options else next(iter(found), None)
    return reply


def _rank(argument: bytes) -> int:
    if (rank := integer(argument)) < -INT64_MAX:
        raise CommandError(
            f"value is out of range, value must between {-INT64_MAX} and {INT64_MAX}"
        )
    if not rank:
        raise CommandError(
            "RANK can't be zero: use 1 to start from the first match, 2 from the second ... "
            "or use negative to start from the end of the list"
        )
    return rank


# ---- removing --------------------------------------------------------------------------------


@_deciding("LREM", 4, differences=_SEARCH)
def lrem(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Remove copies of an item from a list, and return their number."""
    count = b"%d" % integer(arguments[2])
    return _edit(session, arguments[1], removals.list_remove, count, arguments[3])


@_merging("LTRIM", 4)
def ltrim(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Remove the items of a list that lie outside a range of indexes."""
    indexes = _integers(arguments[2:])
    yield from removals.trim(session, _used(session, arguments[1]), indexes)
    return OK


# ---- popping ---------------------------------------------------------------------------------


def _order_of_pop(arguments: list[bytes]) -> Order:
    return Order.POP if len(arguments) == 2 else Order.ALONE


@_taking("LPOP", -2, keys=ONE_KEY, order=_order_of_pop, differences=_POP)
def lpop(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Remove and return the first items of a list."""
    return _pop_one_list(session, arguments, _LEFT)


@_taking("RPOP", -2, keys=ONE_KEY, order=_order_of_pop, differences=_POP)
def rpop(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Remove and return the last items of a list."""
    return _pop_one_list(session, arguments, _RIGHT)


@_taking("LMPOP", -4, keys=counted_keys(1), differences=_POP)
def lmpop(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Remove and return items from the first list that has any."""
    return (yield from _pop_first(session, *_keys_end_and_count(arguments[1:]))) or NULL_ARRAY


@_taking(
    "BLPOP", -3, keys=_KEYS_AND_TIMEOUT, order=Order.POP, differences=f"{_FAIRNESS} {_IN_DOUBT}"
)
def blpop(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Remove and return the first item of the first list that has one, or wait for an item."""
    return _await_item(session, arguments, _LEFT)


@_taking(
    "BRPOP", -3, keys=_KEYS_AND_TIMEOUT, order=Order.POP, differences=f"{_FAIRNESS} {_IN_DOUBT}"
)
def brpop(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Remove and return the last item of the first list that has one, or wait for an item."""
    return _await_item(session, arguments, _RIGHT)


@_taking("BLMPOP", -5, keys=counted_keys(2), differences=f"{_FAIRNESS} {_POP}")
def blmpop(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Remove and return items from the first list that has any, or wait for an item."""
    keys, end, count = _keys_end_and_count(arguments[2:])
    return (yield from _await_items(session, keys, end, count, arguments[1])) or NULL_ARRAY


def _pop_one_list(session: Session, arguments: list[bytes], end: bytes) -> Steps[Reply]:
    if len(arguments) > 3:
        raise WrongArity(arguments[0].decode())
    if len(arguments) == 2:
        found = yield from _pop_first(session, arguments[1:2], end, 1)
        return found[1][0] if found else None
    if not (count := _at_least(0, arguments[2], "value is out of range, must be positive")):
        return [] if (yield from llen(session, arguments)) else NULL_ARRAY
    found = yield from _pop_first(session, arguments[1:2], end, count)
    return found[1] if found else NULL_ARRAY


def _await_item(session: Session, arguments: list[bytes], end: bytes) -> Steps[Reply]:
    found = yield from _await_items(session, arguments[1:-1], end, 1, arguments[-1])
    return [found[0], found[1][0]] if found else NULL_ARRAY


def _await_items(
    session: Session, keys: list[bytes], end: bytes, count: int, timeout: bytes
) -> Steps[tuple[bytes, list[bytes]] | None]:
    attempt = partial(_pop_first, session, keys, end, count)
    return block(session, keys, timeout_of(timeout), attempt, outlasts_wrong_type=True)


def _pop_first(
    session: Session, keys: list[bytes], end: bytes, count: int
) -> Steps[tuple[bytes, list[bytes]] | None]:
    """Pop from the first list that has an item. Return its key and the items."""
    for key in dict.fromkeys(keys):
        if session.waiter is not None and session.waiter.is_blocked and has_left(session):
            break
        TypedKey(session, key, KeyType.LIST)  # This checks the key's name.
        if may_borrow(session):
            most = min(count, POP_ITEMS_MAX)
            if items := (yield from takers.pop_borrowed(session, key, end, most)):
                return key, items
            continue
        items, held = yield from takers.pop(session, key, end, min(count, POP_ITEMS_MAX))
        if items:
            claims = session.host, session.keyspace, key, held
            if (attempt := session.terms.identified) is not None:
                attempt.claims = HeldClaims(key, held)  # Its client confirms them.
            release = None if attempt else takers.release(*claims)
            session.after_reply(release, if_lost=takers.give_back(*claims))
            return key, items
    return None


def _keys_end_and_count(arguments: list[bytes]) -> tuple[list[bytes], bytes, int]:
    """Parse the arguments of LMPOP, beginning with the number of keys."""
    number = _at_least(1, arguments[0], "numkeys should be greater than 0")
    if number + 1 >= len(arguments):
        raise syntax_error()
    end, options, count = _end(arguments[number + 1]), arguments[number + 2 :], 1
    if len(options) >= 2 and options[0].upper() == b"COUNT":
        count, options = _at_least(1, options[1], "count should be greater than 0"), options[2:]
    if options:
        raise syntax_error()
    return arguments[1 : number + 1], end, count


# ---- moving ----------------------------------------------------------------------------------


@_taking("LMOVE", 5, keys=TWO_KEYS, roles=MOVES, differences=_MOVE)
def lmove(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Move an item from one end of a list to one end of another, and return it."""
    return _move(session, arguments[1], arguments[2], _end(arguments[3]), _end(arguments[4]))


@_taking("RPOPLPUSH", 3, keys=TWO_KEYS, roles=MOVES, differences="As LMOVE.")
def rpoplpush(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Move the last item of a list to the beginning of another, and return it."""
    return _move(session, arguments[1], arguments[2], _RIGHT, _LEFT)


@_taking("BLMOVE", 6, keys=TWO_KEYS, roles=MOVES, differences=f"{_FAIRNESS} {_MOVE}")
def blmove(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Move an item as LMOVE does, or wait for one."""
    return _await_move(session, arguments, _end(arguments[3]), _end(arguments[4]))


@_taking("BRPOPLPUSH", 4, keys=TWO_KEYS, roles=MOVES, differences="As BLMOVE.")
def brpoplpush(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Move an item as RPOPLPUSH does, or wait for one."""
    return _await_move(session, arguments, _RIGHT, _LEFT)


def _await_move(session: Session, arguments: list[bytes], end: bytes, to: bytes) -> Steps[Reply]:
    source, destination = arguments[1:3]
    attempt = partial(_move, session, source, destination, end, to)
    item = yield from block(
        session, [source], timeout_of(arguments[-1]), attempt, other_keys=[destination]
    )
    return NULL_ARRAY if item is None and session.may_block else item


def _move(
    session: Session, source: bytes, destination: bytes, end: bytes, to: bytes
) -> Steps[bytes | None]:
    for key in (destination, source):
        TypedKey(session, key, KeyType.LIST)  # This checks the key's name.
    if may_borrow(session):
        return (yield from takers.move_borrowed(session, source, end, destination, to))
    items, held = yield from takers.move(session, source, end, destination, to)
    if not items:
        return None
    if (attempt := session.terms.identified) is not None:
        attempt.claims = HeldClaims(source, held)  # They stay until its client confirms them.
        session.after_reply(None)
    else:  # The destination has the item whether or not the reply arrives.
        session.host.spawn(takers.release(session.host, session.keyspace, source, held))
    return items[0]


# ---- calling the home ------------------------------------------------------------------------


def _call(session: Session, key: bytes, procedure: Procedure, *arguments: bytes) -> Steps[Any]:
    return call_list(session, _used(session, key), procedure, list(arguments))


def _edit(session: Session, key: bytes, procedure: Procedure, *arguments: bytes) -> Steps[Any]:
    """Run a procedure that cannot be repeated, at this node if possible."""
    yield from borrow_if_alone(session, _used(session, key))
    return (yield from call_list(session, key, procedure, list(arguments)))


def _used(session: Session, key: bytes) -> bytes:
    """Check a list's key, count the use for the order of eviction, and return the key."""
    TypedKey(session, key, KeyType.LIST)  # This checks the key's name.
    node = session.host.node
    keyspace = node.replica.topology.keyspace(session.keyspace)
    if keyspace is not None and keyspace.max_bytes and session.uses_lists:
        stored = encode_key(keyspace.name, key, generation=keyspace.generation)
        node.coordinator.usage.on_list_command(stored, keyspace)
    return key


# ---- arguments -------------------------------------------------------------------------------


def _end(argument: bytes) -> bytes:
    if (end := _ENDS.get(argument.upper())) is None:
        raise syntax_error()
    return end


def _integers(arguments: list[bytes]) -> list[bytes]:
    return [b"%d" % integer(each) for each in arguments]


def _at_least(least: int, argument: bytes, error: str) -> int:
    if (number := integer(argument, error)) < least:
        raise CommandError(error)
    return number
