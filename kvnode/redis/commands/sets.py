"""The commands on sets. A member is named by its id, and its value is the member itself."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import zip_longest

from kvnode.core.typed_keys import KeyType
from kvnode.redis.execution.admission import admit_result
from kvnode.redis.execution.table import (
    ALL_KEYS,
    MOVES,
    ONE_KEY,
    READS,
    READS_AND_WRITES,
    STORES,
    TWO_KEYS,
    WRITES,
    Availability,
    Handler,
    Order,
    command,
    counted_keys,
    has_count_above_one,
    read_command,
)
from kvnode.redis.procedures.steps import Steps, together
from kvnode.redis.protocol.arguments import integer_or_none, syntax_error
from kvnode.redis.protocol.replies import CommandError, Members, Reply, WrongType
from kvnode.redis.state.session import Session
from kvnode.redis.state.terms import Attempt
from kvnode.redis.typed import set_algebra
from kvnode.redis.typed.keys import (
    MEMBERS_PER_STEP,
    Member,
    Span,
    TypedKey,
    in_order_of_writing,
    member_id,
)
from kvnode.redis.typed.member_pops import earlier_pop, note_choices
from kvnode.redis.typed.member_scans import (
    RANDOM_DIFFERENCES,
    SCAN_DIFFERENCES,
    random_members,
    random_options,
    scan_members,
)
from kvnode.redis.typed.member_writes import (
    STORE_DIFFERENCES,
    STORED_MEMBERS_MAX,
    replace_key,
    write_members,
)
from kvnode.redis.typed.set_algebra import Operator
from kvnode.redis.typed.summaries import SIZE_COST, count_members
from kvnode.redis.values.buffer import keep_order, undoes_writes
from kvproto.formats.conditional import Verdict

_ALL = Span(KeyType.SET.letter)
_POP_AMONG = 16
"""SPOP chooses among this many neighbours."""
_POP_LOSSES_MAX = 64
"""SPOP gives up after this many rounds in which other commands took all members that it chose."""


def _name(member: bytes) -> bytes:
    return _ALL.prefix + member_id(member)


def _add(session: Session, key: bytes, members: Iterable[bytes]) -> Steps[int]:
    changes = {_name(each): each for each in members}
    return len(changes) - (yield from write_members(session, key, KeyType.SET, changes))


# ---- writes ----------------------------------------------------------------------------------


@command(
    "SADD", -3, keys=ONE_KEY, roles=WRITES, order=Order.MEMBERS, members=slice(2, None),
    availability=Availability.MERGE,
)  # fmt: skip
def sadd(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Add members to a set, and return how many of them are new."""
    return _add(session, arguments[1], arguments[2:])


@command(
    "SREM", -3, keys=ONE_KEY, roles=WRITES, order=Order.MEMBERS, members=slice(2, None),
    availability=Availability.MERGE,
)  # fmt: skip
def srem(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Remove members from a set, and return how many of them it had."""
    changes = dict.fromkeys(map(_name, arguments[2:]))
    return write_members(session, arguments[1], KeyType.SET, changes)


@command(
    "SMOVE", 4, keys=TWO_KEYS, roles=MOVES, order=Order.WRITE,
    availability=Availability.MERGE,
)  # fmt: skip
def smove(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Move a member from one set to another."""
    source, target = (TypedKey(session, each, KeyType.SET, writes=True) for each in arguments[1:3])
    name = _name(arguments[3])
    (member,) = yield from source.open([name])
    try:
        yield from target.open([name])
    except WrongType:
        if member or (yield from source.take(_ALL, 1)):
            raise
        return 0  # Redis does not look at the destination if the source is absent.
    if member is None or source.key == target.key:
        return member is not None
    yield from target.write({name: member.value})
    keep_order(session, source.key)
    yield from source.write({name: None})

    yield from source.after_removal()
    return 1


@command(
    "SPOP", -2, keys=ONE_KEY, roles=READS_AND_WRITES, availability=Availability.MAJORITY,
    is_run_if=has_count_above_one,
    differences="Each member goes to at most one caller. After an UNCERTAIN error or a client's "
    "timeout, members may have been removed that nobody has received. If replicas become "
    "unreachable halfway, the reply can have fewer members than the set could give. The choice is "
    "random, but not exactly uniform.",
)  # fmt: skip
def spop(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Remove random members from a set, and return them."""
    if len(arguments) > 3:
        raise syntax_error()
    if len(arguments) == 2:
        return next(iter((yield from _pop(session, arguments[1], 1))), None)
    if (count := integer_or_none(arguments[2])) is None or count < 0:
        raise CommandError("value is out of range, must be positive")
    return Members((yield from _pop(session, arguments[1], count)))


def _pop(session: Session, name: bytes, count: int) -> Steps[list[bytes]]:
    key = TypedKey(session, name, KeyType.SET, writes=True)
    if (earlier := (yield from earlier_pop(key, _name))) is not None:
        return [earlier]
    taken: list[bytes] = []
    losses = 0
    try:
        while True:
            key, before = TypedKey(session, name, KeyType.SET, writes=True), len(taken)
            chosen = yield from random_members(key, count - before, among=_POP_AMONG)
            for start in range(0, len(chosen), MEMBERS_PER_STEP):
                yield from _take_all(key, chosen[start : start + MEMBERS_PER_STEP], taken)
            if len(taken) - before == len(chosen):
                break
            if (losses := losses + (len(taken) == before)) == _POP_LOSSES_MAX:
                raise CommandError("other commands took each member that was chosen", "TRYAGAIN")
    except CommandError as error:
        if not taken or error.code == "UNCERTAIN" or undoes_writes(session, error):
            raise
        return taken  # An error would lose these members.
    if taken:
        yield from key.after_removal()
    return taken


def _take_all(key: TypedKey, members: list[Member], taken: list[bytes]) -> Steps[None]:
    """Try to remove members, and add to `taken` those that this command has removed."""
    attempts = yield from note_choices(key, [each.value for each in members])
    outcomes = yield from together([_take(key, *pair) for pair in zip_longest(members, attempts)])
    taken += [x.value for x, outcome in zip(members, outcomes, strict=True) if outcome is True]
    if errors := [each for each in outcomes if isinstance(each, CommandError)]:
        raise max(errors, key=lambda error: error.code == "UNCERTAIN")


def _take(key: TypedKey, member: Member, attempt: Attempt | None) -> Steps[bool | CommandError]:
    try:
        is_taken = (yield from key.remove_if_unchanged(member, attempt)).verdict is Verdict.WON
    except CommandError as error:
        return error
    if is_taken and attempt is not None:
        attempt.popped = member.value
    return is_taken


# ---- reads -----------------------------------------------------------------------------------


@read_command("SMEMBERS", 2)
def smembers(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return all members of a set."""
    key = TypedKey(session, arguments[1], KeyType.SET)
    first = yield from key.open_page(_ALL)
    found = yield from key.take(_ALL, None, first=first, advice="use SSCAN")
    return Members([member.value for member in in_order_of_writing(found)])


@read_command("SCARD", 2, SIZE_COST, is_metadata=True)
def scard(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the number of members of a set."""
    key = TypedKey(session, arguments[1], KeyType.SET)
    yield from key.open()
    return (yield from count_members(key, _ALL))


@read_command("SISMEMBER", 3, is_metadata=True)
def sismember(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return whether a set has a member."""
    key = TypedKey(session, arguments[1], KeyType.SET)
    return (yield from key.open([_name(arguments[2])])) != [None]


@read_command("SMISMEMBER", -3)
def smismember(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return for each of several members whether a set has it."""
    key = TypedKey(session, arguments[1], KeyType.SET)
    return [each is not None for each in (yield from key.open([*map(_name, arguments[2:])]))]


@read_command("SSCAN", -3, SCAN_DIFFERENCES)
def sscan(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return some members of a set, and the cursor from which to continue."""
    key = TypedKey(session, arguments[1], KeyType.SET)
    cursor, found = yield from scan_members(key, arguments, lambda member: member.value)
    return [cursor, [each.value for each in found]]


@read_command("SRANDMEMBER", -2, RANDOM_DIFFERENCES)
def srandmember(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return random members of a set."""
    count, _ = random_options(arguments)
    key = TypedKey(session, arguments[1], KeyType.SET)
    found = [each.value for each in (yield from random_members(key, 1 if count is None else count))]
    return next(iter(found), None) if count is None else found


# ---- several sets ----------------------------------------------------------------------------


def _combines(name: str) -> Callable[[Handler], Handler]:
    return command(
        name, -2, keys=ALL_KEYS, roles=READS, order=Order.READ, availability=Availability.READ,
    )  # fmt: skip


def _stores(name: str) -> Callable[[Handler], Handler]:
    return command(
        name, -3, keys=ALL_KEYS, roles=STORES, order=Order.WRITE,
        availability=Availability.READ_AND_WRITE, differences=STORE_DIFFERENCES,
    )  # fmt: skip


@_combines("SUNION")
def sunion(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the members that are in any of the sets."""
    return Members((yield from set_algebra.members(session, Operator.UNION, arguments[1:])))


@_combines("SINTER")
def sinter(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the members that are in all of the sets."""
    return Members((yield from set_algebra.members(session, Operator.INTERSECTION, arguments[1:])))


@_combines("SDIFF")
def sdiff(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the members of the first set that are in none of the others."""
    return Members((yield from set_algebra.members(session, Operator.DIFFERENCE, arguments[1:])))


@_stores("SUNIONSTORE")
def sunionstore(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Store the members that are in any of the sets, and return their number."""
    return _store(session, Operator.UNION, arguments)


@_stores("SINTERSTORE")
def sinterstore(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Store the members that are in all of the sets, and return their number."""
    return _store(session, Operator.INTERSECTION, arguments)


@_stores("SDIFFSTORE")
def sdiffstore(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Store the members that only the first set has, and return their number."""
    return _store(session, Operator.DIFFERENCE, arguments)


@command(
    "SINTERCARD", -3, keys=counted_keys(1), roles=READS, order=Order.READ,
    availability=Availability.READ,
)  # fmt: skip
def sintercard(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the number of members that are in all of the sets."""
    if (count := integer_or_none(arguments[1])) is None or count < 1:
        raise CommandError("numkeys should be greater than 0")
    if count > len(arguments) - 2:
        raise CommandError("Number of keys can't be greater than number of args")
    words, limit = iter(arguments[2 + count :]), None
    for word in words:
        if word.upper() != b"LIMIT" or (text := next(words, None)) is None:
            raise syntax_error()
        if (limit := integer_or_none(text)) is None or limit < 0:
            raise CommandError("LIMIT can't be negative")
    return (yield from set_algebra.count_common(session, arguments[2 : 2 + count], limit or None))


def _store(session: Session, operator: Operator, arguments: list[bytes]) -> Steps[Reply]:
    key = TypedKey(session, arguments[1], KeyType.SET)
    found = yield from set_algebra.members(session, operator, arguments[2:], STORED_MEMBERS_MAX + 1)
    key.require_storable(b"", max(found, key=len, default=b""))
    admit_result(session, key.key, found)
    fill = _add(session, key.key, found)
    return (yield from replace_key(session, key.key, KeyType.SET, len(found), fill))
