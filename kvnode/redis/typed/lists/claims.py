"""Pops and moves, which give each item to one taker although homes and connections can fail.

A pop replaces its item by a claim. The node that has the client's connection releases the claim
once it has sent the reply, or the client does so itself if it may repeat the pop. A claim that
stays for `pop_in_doubt_ms` is *in doubt*.

Invariants:
- An item becomes a claim, and a claim changes, only by a conditional write on its version.
- A claim holds its item, so the item is stored at every moment.
- The claim of a move or a requeued item is removed only after the item has its new position.
- Every attempt of a move stores its item under the same name (kvnode.redis.typed.lists.storing).
- A move is undone only by the attempt that has made its claim, and before that has delivered it.
- A client's retry does not pass over the item of an earlier attempt, although that attempt may
  still be claiming or returning it at another home.
- A requeued item keeps its timestamp, so every delete or expiry since its push removes it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from kvnode.core.messages.events import Failure, Outcome
from kvnode.core.typed_keys import RETURNING
from kvnode.redis.procedures.steps import (
    REQUESTS_PER_STEP,
    Steps,
    error_of,
    execute,
    sleep,
    together,
)
from kvnode.redis.protocol.replies import CommandError, Reply, WrongType
from kvnode.redis.state import list_entries
from kvnode.redis.state.key_queues import await_turn
from kvnode.redis.state.list_entries import (
    Claim,
    Destination,
    claim_in,
    follows,
    item_in,
)
from kvnode.redis.state.list_memory import Taker
from kvnode.redis.state.session import Session
from kvnode.redis.typed.homes import Procedure, call_home, home_procedure
from kvnode.redis.typed.keys import Member, member_key
from kvnode.redis.typed.lists.home import HomeList
from kvnode.redis.typed.lists.storing import Origin, list_put, store_again
from kvnode.runtime.clients.requests import ConditionalCall, Decision
from kvproto.formats.conditional import Action, Condition, ConditionalRequest, Verdict
from kvproto.formats.expiry import NEVER
from kvproto.formats.timestamps import ms_of_hlc

POP_ITEMS_MAX = 10_000
"""The most items that one pop takes, whatever its count."""
POP_BYTES_MAX = 8 << 20
"""A pop with a count takes no further items once it has this many bytes."""
_RESTARTS = 4
"""The most restarts of a pop. Claiming an item and returning it take four writes together."""
_RESOLVED_AT_ONCE = 32
_RESOLVE_AGAIN_MS = 1_000
_RETRY_PAUSES_S = (0.1, 0.5, 2.0, 5.0)
_READ = ConditionalRequest(Action.READ, is_raw=True)


class Taken(NamedTuple):
    """A claim that a command holds."""

    name: bytes
    version: int
    claim: Claim


class Popped(NamedTuple):
    """The result of `pop`."""

    taken: list[Taken]
    is_empty: bool = False
    """Whether the list had no further item."""
    is_uncertain: bool = False
    """Whether further claims may have been made."""


class Overtaken(Exception):
    """Another home has changed the items that a pop was about to take. It has claimed none."""


def replacing(
    session: Session,
    key: bytes,
    name: bytes,
    version: int,
    value: bytes | None,
    *,
    is_claim: bool = False,
) -> ConditionalCall:
    """Return the request that replaces or deletes a member if it still has this version.

    No plain write changes a claim other than by deleting it, so `is_claim` saves a round trip.
    """
    request = ConditionalRequest(
        Action.DELETE if value is None else Action.PUT, Condition.VERSION, value or b"", version,
        ttl_ms=0 if value is None else NEVER, is_raw=True, is_exclusive=is_claim,
    )  # fmt: skip
    return ConditionalCall(session.keyspace, member_key(name), request, key)


# ---- taking items ----------------------------------------------------------------------------


def take(
    home: HomeList, command: bytes, is_right: bool, most: int,
    claim_items: Callable[[], Steps[Popped]],
) -> Steps[list[Taken]]:  # fmt: skip
    """Take over at most `most` claims of a command's earlier attempts, or else claim new items.

    A command restarts after `Overtaken` only if it has a write deadline (`until`). Without one, a
    delayed run could take over the claim of its own repeat, which has the same command id.

    Raises:
        CommandError: A request failed.
    """
    restarts = _RESTARTS if home.session.terms.until else 0
    while True:
        home.may_restart, restarts = restarts > 0, restarts - 1
        yield from home.survey(is_right)
        with suppress(Overtaken):
            taken = yield from _earlier_claims(home, command, is_right, most)
            return taken or (yield from claim_items()).taken
        yield from home.reopen()


def pop(
    home: HomeList, commands: list[bytes], is_right: bool, destination: Destination | None = None
) -> Steps[Popped]:
    """Claim at most one item from one end for each command id. An id may occur repeatedly.

    Raises:
        CommandError: No claim is confirmed, and a request failed.
        Overtaken: The command should start again.
    """
    taken: list[Taken] = []
    began_ms = home.host.wall_ms()
    try:
        while commands and sum([len(each.claim.item) for each in taken]) < POP_BYTES_MAX:
            _require_caller(home)
            items = yield from _reserve(home, is_right, len(commands))
            if home.may_restart and _earlier_names(home, commands[0]):  # Found by that scan.
                for name, _, _ in items:
                    home.memory.end_as_item(name)
                raise Overtaken
            if not items:
                return Popped(taken, is_empty=True)
            pairs = zip(items, commands, strict=False)
            results = yield from together(
                [_claim(home, Member(*item), command, destination) for item, command in pairs]
            )
            losers = [commands[at] for at, each in enumerate(results) if each is None]
            commands = losers + commands[len(items) :]
            taken += [each for each in results if isinstance(each, Taken)]
            if errors := [each for each in results if isinstance(each, CommandError)]:
                raise max(errors, key=lambda error: error.code == "UNCERTAIN")
            if home.may_restart and not taken:
                raise Overtaken
            home.may_restart = False
            # The first claims must not fall into doubt before the reply. Also, another home may be
            # taking the same items, and always be first.
            if home.host.wall_ms() >= began_ms + 2 * home.host.limits.timeout_ms:
                raise CommandError("other commands kept taking the items first", "TRYAGAIN")
    except CommandError as error:
        if not taken:
            raise
        return Popped(taken, is_uncertain=error.code == "UNCERTAIN")
    return Popped(taken)


def _earlier_names(home: HomeList, command: bytes) -> list[bytes]:
    """Return the known claims that may be from a command's earlier attempts."""
    return [
        name
        for name, known in home.memory.claims.items()
        if follows(command, known.command) or (home.may_restart and known.command == RETURNING)
    ]


def _earlier_claims(
    home: HomeList, command: bytes, is_right: bool, most: int
) -> Steps[list[Taken]]:
    """Take over at most `most` claims. Any further ones fall due later."""
    names = _earlier_names(home, command)
    taken: list[Taken] = []
    for name in sorted(names, reverse=is_right):
        if len(taken) == most:
            break
        version, claim = yield from _confirm(home, name)
        if claim is None:
            _expect_requeued(home, name)
        elif claim.command == RETURNING and home.may_restart:
            yield from _requeue(home, Taken(name, version, claim))
        elif follows(command, claim.command):
            _require_caller(home)
            claim = claim._replace(command=command)
            call = replacing(home.session, home.key.key, name, version, claim.encoded())
            seen: Decision = yield from execute(call)
            if seen.verdict is Verdict.WON:
                taken.append(Taken(name, seen.version, claim))
    if names and not taken and home.may_restart:
        raise Overtaken
    return taken


def _require_caller(home: HomeList) -> None:
    if home.session.is_abandoned():
        raise CommandError("the calling node has stopped waiting", "UNCERTAIN")


def _expect_requeued(home: HomeList, name: bytes) -> None:
    """Let the next scan look at the position to which another home may return an item."""
    if (place := list_entries.requeued(name)) not in home.memory.in_flight:
        home.memory.end_as_unknown(place)


def claiming(home: HomeList, item: Member, claim: Claim) -> Steps[Decision | Failure]:
    """Replace an item by a claim, unless another command has changed it."""
    call = replacing(home.session, home.key.key, item.name, item.timestamp, claim.encoded())
    result: Decision | Failure
    (result,) = yield [call]
    return result


def _reserve(home: HomeList, is_right: bool, count: int) -> Steps[list[tuple[bytes, bytes, int]]]:
    """Reserve some items at one end, or none if the list is empty.

    The pop whose turn it is scans for all pops that are waiting, which then claim concurrently.
    """
    memory, me = home.memory, Taker(min(count, REQUESTS_PER_STEP))
    takers = memory.takers.setdefault(is_right, [])
    takers.append(me)
    try:
        with home.turn() as turn:
            yield from await_turn(turn)
            if me.items is None:
                yield from _serve(home, is_right, [each for each in takers if each.items is None])
    finally:
        takers.remove(me)
    return me.items or []


def _serve(home: HomeList, is_right: bool, takers: list[Taker]) -> Steps[None]:
    wanted = min(sum([each.count for each in takers]), REQUESTS_PER_STEP)
    length = home.memory.length if home.memory.is_counted else 0
    with home.walk(is_right) as walk:
        # One more item shows whether the stretch ends here, which saves the next pop a scan.
        items = (yield from walk.next(wanted + 1))[:wanted]
        for item in items:
            home.memory.begin_removal(item.name)
        if items:
            walk.cut_through(items[-1].name)
        elif length and home.may_restart:
            raise Overtaken
    at = 0
    for taker in takers:
        if items and at >= len(items):
            return
        taker.items = list(items[at : at + taker.count])
        at += taker.count


def _claim(
    home: HomeList, item: Member, command: bytes, destination: Destination | None
) -> Steps[Taken | CommandError | None]:
    """Claim a reserved item. Return None if it is gone, and an error instead of raising it."""
    memory, name, limits = home.memory, item.name, home.host.limits
    claim = Claim(command, item_in(item.value), item.timestamp, destination)
    if destination and len(claim.encoded()) > limits.value_bytes:
        memory.end_as_item(name)
        most = f"{limits.value_bytes - list_entries.CLAIM_BYTES:,} bytes"
        return CommandError(f"an item and the key that it moves to must be at most {most} together")
    seen = yield from claiming(home, item, claim)
    due_ms = home.host.wall_ms() + limits.pop_in_doubt_ms
    if isinstance(seen, Failure):
        if seen.outcome is Outcome.UNCERTAIN:
            memory.note_claim(name, command, due_ms)
            memory.end_as_unknown(name)
        else:
            memory.end_as_item(name)
        return error_of(seen)
    if seen.verdict is Verdict.WON:
        memory.note_claim(name, command, due_ms)
        memory.end_as_gone(name)
        return Taken(name, seen.version, claim)
    if is_item(home, seen) and seen.version > item.timestamp:
        memory.end_as_item(name)  # LSET has replaced it, so the next scan finds it again.
    else:
        memory.end_as_gone(name)
        _expect_requeued(home, name)
        if other := claim_in(seen.value or b""):
            memory.note_claim(name, other.command, due_ms)
    return None


def is_item(home: HomeList, seen: Decision) -> bool:
    """Return whether a conditional call has found an item that counts."""
    return seen.value is not None and seen.version > home.key.watermark and not claim_in(seen.value)


# ---- ending claims ---------------------------------------------------------------------------


@home_procedure(repeatable=True)
def list_release(session: Session, key: bytes, arguments: list[bytes]) -> Steps[Reply]:
    """Remove claims whose items have been delivered. The arguments are names and versions."""
    claims = list(zip(arguments[::2], map(int, arguments[1::2]), strict=True))
    with session.host.lists.use(session.keyspace, key) as memory:
        for start in range(0, len(claims), REQUESTS_PER_STEP):
            some = claims[start : start + REQUESTS_PER_STEP]
            results = yield [replacing(session, key, *claim, None, is_claim=True) for claim in some]
            for (name, _), result in zip(some, results, strict=True):
                if isinstance(result, Failure):
                    raise error_of(result)
                if result.verdict is Verdict.WON or result.value is None:
                    memory.claims.pop(name, None)
    return None


def persist(session: Session, key: bytes, procedure: Procedure, held: list[bytes]) -> Steps[None]:
    """End claims, with a few retries. A claim that stays will be in doubt."""
    for pause_s in _RETRY_PAUSES_S:
        try:
            yield from call_home(session, key, procedure, held)
        except CommandError:
            if session.host.why_closed():
                raise
            yield from sleep(pause_s)
        else:
            return
    yield from call_home(session, key, procedure, held)


def deliver(home: HomeList, taken: Taken) -> Steps[None]:
    """Store a moved item at its destination. Its claim must stay until this has succeeded.

    Raises:
        CommandError: The destination may not have the item.
    """
    assert taken.claim.destination is not None
    key, name, stamp = taken.claim.destination
    with suppress(WrongType):  # The key was replaced after the claim, which removes the item too.
        yield from call_home(home.session, key, list_put, [name, b"%d" % stamp, taken.claim.item])


@home_procedure(reads=True)
def list_position(session: Session, key: bytes, arguments: list[bytes]) -> Steps[Reply]:
    """Return the name and the timestamp for an item that will be moved to one end of a list."""
    with session.host.lists.use(session.keyspace, key) as memory:
        home = HomeList(session, key, memory, writes=True)
        yield from home.open()
        return [home.next_name(bool(arguments[0])), home.key.stamp]


def destination_in(home: HomeList, key: bytes, is_right: bool) -> Steps[Destination]:
    """Have a list's home choose the place for a moved item.

    Raises:
        CommandError: The key has another type, or its home is out of reach.
    """
    reply: Any = yield from call_home(home.session, key, list_position, [b"1" * is_right])
    return Destination(key, *reply)


def resolve_claims(home: HomeList) -> Steps[None]:
    """End some of the claims that are in doubt. A failure only postpones that."""
    now_ms = home.host.wall_ms()
    names = home.memory.take_due_claims(now_ms, _RESOLVED_AT_ONCE, now_ms + _RESOLVE_AGAIN_MS)
    if not names or home.memory.changes is not None:  # A borrower leaves them to the home.
        return
    writer = HomeList(home.session, home.key.key, home.memory, writes=True)
    with suppress(CommandError):
        yield from writer.key.open()
        yield from together([_resolve(writer, name) for name in names])


def _resolve(home: HomeList, name: bytes) -> Steps[None]:
    memory, limits = home.memory, home.host.limits
    with suppress(CommandError):
        version, claim = yield from _confirm(home, name)
        if claim is None:
            return
        if (due_ms := ms_of_hlc(version) + limits.pop_in_doubt_ms) > home.host.wall_ms():
            memory.note_claim(name, claim.command, due_ms)
            return
        if claim.destination is not None:
            yield from deliver(home, Taken(name, version, claim))
        elif limits.pop_in_doubt == "requeue" or claim.command == RETURNING:
            yield from _requeue(home, Taken(name, version, claim))
            return
        yield from list_release(home.session, home.key.key, [name, b"%d" % version])


def give_back(home: HomeList, name: bytes, version: int, *, is_move: bool = False) -> Steps[None]:
    """Requeue an item if its claim still has this version, or finish an earlier attempt to do so.

    The claim of a move stays, unless `is_move` says that the destination has not got the item.

    Raises:
        CommandError: A request failed.
    """
    found, claim = yield from _confirm(home, name)
    if claim is None or (claim.destination is not None and not is_move):
        return
    if found == version or claim.command == RETURNING:
        yield from _requeue(home, Taken(name, found, claim))


def _requeue(home: HomeList, taken: Taken) -> Steps[None]:
    """Take a claim from its command, store its item next to it, and remove it.

    The item cannot replace the claim, because it would then be newer than a concurrent delete.
    """
    session, key, (name, version, claim) = home.session, home.key.key, taken
    if claim.command != RETURNING:
        value = claim._replace(command=RETURNING, destination=None).encoded()
        seen: Decision = yield from execute(replacing(session, key, name, version, value))
        if seen.verdict is not Verdict.WON:
            raise CommandError("the claim has changed", "TRYAGAIN")
        version = seen.version
    with session.host.lists.use(session.keyspace, key) as memory, suppress(WrongType):
        writer, place = HomeList(session, key, memory, writes=True), list_entries.requeued(name)
        yield from store_again(writer, place, claim.written, [claim.item], Origin.REQUEUE)
    yield from list_release(session, key, [name, b"%d" % version])


def _confirm(home: HomeList, name: bytes) -> Steps[tuple[int, Claim | None]]:
    """Return a claim with its version, or forget it. A scan can show one that was never chosen."""
    call = ConditionalCall(home.session.keyspace, member_key(name), _READ, home.key.key)
    seen: Decision = yield from execute(call)
    counts = seen.value is not None and seen.version > home.key.watermark
    if (claim := claim_in(seen.value or b"") if counts else None) is None:
        home.memory.claims.pop(name, None)
        if counts and name not in home.memory.in_flight:
            home.memory.end_as_unknown(name)
    return seen.version, claim


def release_arguments(taken: Sequence[Taken]) -> list[bytes]:
    """Return the arguments of `list_release` for these claims."""
    return [part for each in taken for part in (each.name, b"%d" % each.version)]
