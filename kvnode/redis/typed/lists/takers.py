"""The part of a pop or a move that runs on the client's node: taking items and ending their claims.

Concurrent single pops at one end of a list share a call of its home, and so do their releases
(kvnode.redis.state.shared_calls). Each pop keeps its own command id and its own claim.

A run that has borrowed the list (kvnode.redis.typed.lists.loans) deletes its items in its buffer.

Invariants:
- A shared call begins after all its pops, so an empty list is a valid result for each of them.
- A pop that a shared call has not served goes on alone, under the same command id.
- A command that may have left a claim ends with a reply of the home, or with UNCERTAIN.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

from kvnode.core.typed_keys import KeyType
from kvnode.redis.procedures.steps import REQUESTS_PER_STEP, Steps, as_node, execute, sleep
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.list_entries import COMMAND_ID_BYTES, Claim, command_id, item_in
from kvnode.redis.state.session import Host, Session, node_session
from kvnode.redis.state.shared_calls import ALONE, Alone, Share, next_pass
from kvnode.redis.state.terms import Attempt, Terms
from kvnode.redis.typed.homes import Procedure, call_home
from kvnode.redis.typed.keys import Member, TypedKey
from kvnode.redis.typed.lists import claims, procedures, removals
from kvnode.redis.typed.lists.loans import borrow, call_list
from kvnode.redis.typed.lists.pushes import push
from kvnode.redis.values.attempts import under_terms
from kvnode.redis.values.buffer import after_commit, buffer_of
from kvnode.redis.values.wholes import as_whole, new_moment
from kvproto.formats.reasons import Reason

Items = tuple[list[bytes], list[bytes]]
"""The items that a command has taken, and the arguments that end their claims."""
_Pop = tuple[bytes, Attempt | None]
"""The command id of a pop that has joined a shared call, and its attempt."""

_HOLD_S = 0.1
"""The longest time for which pops wait for the shared call before theirs."""


def pop(session: Session, key: bytes, end: bytes, count: int) -> Steps[Items]:
    """Claim up to `count` items at one end of a list.

    Raises:
        CommandError: The pop failed.
    """
    host, caller = session.host, session.caller
    failure: CommandError | None = None
    attempt, command = session.terms.identified, _command_id(session)
    # A shared call runs at the keyspace's level, in this node's region, and in the present. It does
    # not look for earlier claims.
    is_special = caller.consistency or caller.region or session.moment.at_ms
    if count == 1 and not (is_special or session.terms.is_retry):
        name = session.keyspace, key, end
        share: Share[_Pop, Items | CommandError]
        share = host.shared_calls.join(name, (command, attempt))
        if share.is_first:  # The call serves several callers, so it runs as the node.
            lead = share.lead(partial(_pop_together, host, *name))
            host.spawn(host.shared_calls.after_previous(name, lead, _HOLD_S))
        result = yield from share.result()
        if isinstance(result, CommandError):
            failure = result
        elif result is not ALONE:
            return result
    arguments = [command, end, b"%d" % count]
    alone: Items = yield from _take(session, key, procedures.list_pop, arguments, failure)
    return alone


def move(session: Session, key: bytes, end: bytes, destination: bytes, to: bytes) -> Steps[Items]:
    """Claim an item at one end of a list, and store it at one end of another."""
    arguments = [_command_id(session), end, destination, to]
    return _take(session, key, procedures.list_move, arguments, None)


def pop_borrowed(session: Session, key: bytes, end: bytes, count: int) -> Steps[list[bytes]]:
    """Delete up to `count` items at one end of a list, in the command's buffer."""
    items = yield from _take_borrowed(session, key, end, count)
    if items and (buffer := buffer_of(session)) is not None:
        buffer.popped.setdefault((session.keyspace, key), []).extend(items)
    return [item_in(each.value) for each in items]


def move_borrowed(
    session: Session, key: bytes, end: bytes, destination: bytes, to: bytes
) -> Steps[bytes | None]:
    """Move an item from one list to another, in the command's buffer."""
    yield from borrow(session, key)
    if not (yield from procedures.exists(session, key)):
        return None  # Redis does not look at the destination then.
    yield from as_node(TypedKey(session, destination, KeyType.LIST).open())  # It checks the type.
    for taken in (yield from _take_borrowed(session, key, end, 1)):
        item = item_in(taken.value)
        yield from push(session, destination, to, [item])
        return item
    return None


def _take_borrowed(session: Session, key: bytes, end: bytes, count: int) -> Steps[list[Member]]:
    reply: Any = yield from call_list(session, key, removals.list_take, [end, b"%d" % count])
    if reply and (buffer := buffer_of(session)) is not None:
        buffer.rely_on_latches()
    return [Member(*each) for each in reply]


def claim_popped(session: Session) -> Steps[None]:
    """Buffer claims for a run's popped items, so that they return if its reply is lost."""
    buffer, host, count = buffer_of(session), session.host, 0
    for (keyspace, name), items in buffer.popped.items() if buffer else ():
        key = TypedKey(replace(session, keyspace=keyspace), name, KeyType.LIST, writes=True)
        held: list[bytes] = []
        for item in items:
            key.stamp_after(item.timestamp)
            claim = Claim(_command_id(session), item_in(item.value), item.timestamp)
            yield from execute(key.writing(item.name, claim.encoded(), key.stamp))
            held += item.name, b"%d" % key.stamp
            if not (count := count + 1) % REQUESTS_PER_STEP:
                yield from sleep(0)  # A node that stalls loses its latches.
        yield from after_commit(session, _end_after_reply(session, (host, keyspace, name, held)))


def confirm_popped(session: Session) -> None:
    """Let a run's pops so far stay if its reply is lost, because it may have stored the items."""
    if (buffer := buffer_of(session)) is not None:
        buffer.popped.clear()


def _end_after_reply(session: Session, held: tuple[Host, str, bytes, list[bytes]]) -> Steps[None]:
    session.after_reply(release(*held), if_lost=give_back(*held))
    yield from ()


def release(host: Host, keyspace: str, key: bytes, held: list[bytes]) -> Steps[None]:
    """Remove the claims of items that have been delivered."""
    run = partial(_release_together, host, keyspace, key)
    if len(held) > 2:  # The claims of a pop with a count can fill a call by themselves.
        yield from run([held])
        return
    share = host.shared_calls.join((keyspace, key), held)
    if share.is_first:
        yield next_pass()
        yield from share.lead(run)
    yield from share.result()


def give_back(host: Host, keyspace: str, key: bytes, held: list[bytes]) -> Steps[None]:
    """Turn claims into items again."""
    yield from claims.persist(node_session(host, keyspace), key, procedures.list_give_back, held)


def _command_id(session: Session) -> bytes:
    if (attempt := session.terms.identified) is None:
        return session.host.random.randbytes(COMMAND_ID_BYTES)
    return command_id(attempt.call_id, attempt.number)


def _take(
    session: Session, key: bytes, procedure: Procedure, arguments: list[bytes],
    first: CommandError | None,
) -> Steps[Any]:  # fmt: skip
    """Run a pop or a move. If its outcome is unknown, a second attempt looks for its claim.

    `first` is the error of the first attempt, if a shared call has made that.
    """
    if first is None:
        try:
            return (yield from call_home(session, key, procedure, arguments))
        except CommandError as error:
            first = error
    if first.code != "UNCERTAIN":
        raise first
    try:
        return (yield from call_home(session, key, procedure, arguments))
    except CommandError:
        raise first from None


# ---- shared calls ----------------------------------------------------------------------------


def _release_together(
    host: Host, keyspace: str, key: bytes, parts: list[list[bytes]]
) -> Steps[list[None]]:
    held = [argument for part in parts for argument in part]
    yield from claims.persist(node_session(host, keyspace), key, claims.list_release, held)
    return [None] * len(parts)


def _pop_together(
    host: Host, keyspace: str, key: bytes, end: bytes, pops: list[_Pop]
) -> Steps[list[Items | CommandError | Alone]]:
    """Pop one item for each command id, in one call of the home."""
    commands = [command for command, _ in pops]
    if len(commands) == 1:
        return [ALONE]
    session, moment = node_session(host, keyspace), new_moment(host, stops_time=False)
    session.terms = Terms(companions=tuple(attempt for _, attempt in pops if attempt))
    call = call_home(session, key, procedures.list_pop_each, [end, *commands])
    try:
        reply: Any = yield from under_terms(session, as_whole(session, moment, call))
    except CommandError as error:
        return [ALONE if error.reason is Reason.ATTEMPT_EXPIRED else error] * len(commands)
    served, items, held, is_empty, is_uncertain = reply
    taken = {each: ([items[at]], held[2 * at : 2 * at + 2]) for at, each in enumerate(served)}
    others: Items | CommandError | Alone = ([], []) if is_empty else ALONE
    if is_uncertain:
        others = CommandError("the claim of an item was not confirmed", "UNCERTAIN")
    return [taken.get(command, others) for command in commands]
