"""Changes a key depending on its current value, for commands such as SET NX, GETSET and APPEND.

An ordinary key is changed by compare-and-set, which Paxos decides. Paxos cannot decide a counter,
or siblings that a keyspace preserves, and answers UNSUITABLE. The command then takes the key's
lease, reads again, and makes a plain write. See docs/internals/redis.md.

Invariants:
- A command's change is applied at most once, and to the value from which it was computed.
- A write under a lease is reported as done only if a majority of the key's replicas stored it
  before the lease ended. The next holder therefore reads it.
- The rounds of an attempt with a call id share one write id. A round that fails leaves no receipt,
  so the id's only receipt says that the attempt has succeeded, or that a retry has barred it.
- The write of a later lease has a later timestamp, so a delayed put cannot undo it.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvnode.core.constants import WRITE_ID_BYTES
from kvnode.core.ring.quorums import majority
from kvnode.core.ring.topology import Consistency, Keyspace
from kvnode.core.typed_keys import type_in
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.types.counter import COUNTER, CounterBase
from kvnode.core.writes.join import Join
from kvnode.redis.procedures.steps import Steps, as_node, execute, sleep, write_all
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.state.terms import Attempt
from kvnode.redis.values import leases
from kvnode.redis.values.attempts import counter_in, is_counter
from kvnode.redis.values.buffer import unbuffered
from kvnode.redis.values.commits import commit
from kvnode.redis.values.headers import retire_if_empty
from kvnode.redis.values.latching import NotBegun, longest_wait_ms, without_latches
from kvnode.redis.values.stored import Update, generation_of
from kvnode.runtime.clients.requests import ConditionalCall, Decision, Read, Write
from kvnode.runtime.clock import now_us
from kvproto.formats.amounts import amount_in, value_text
from kvproto.formats.conditional import Action, Condition, ConditionalRequest, Verdict
from kvproto.formats.expiry import NEVER, requested_expiry, stored_expiry
from kvproto.formats.reasons import Reason
from kvproto.policy.backoff import backoff

_BACKOFF_S = 0.002, 0.1
_READ = ConditionalRequest(Action.READ, is_raw=True)
_NEVER_HOLDS = ConditionalRequest(Action.DELETE, Condition.VERSION, version=1, is_raw=True)
LOST_RECEIPT = "the member no longer records whether an earlier attempt has changed it"


Plan = Callable[[bytes | None], Steps[Update | None]]
"""Computes the update from a key's stored bytes, or returns None to leave the key unchanged.

It runs again after a conflict. Its last run is the one that has taken effect.
"""


RecordPlan = Callable[[Decision], Steps[Update | None]]
"""A `Plan` that gets the result of a read. It can run several times with the same one."""
OnWon = Callable[[int], None]
"""Gets the timestamp of the version that Paxos has chosen."""


class Target(NamedTuple):
    """What a command rewrites: a key, or one member of a typed key."""

    key: bytes
    member: bytes = b""
    """The member's entry key."""
    watermark: int = 0
    """A member whose version is not above this counts as absent."""
    stamp: int | None = None
    """The timestamp of a member's increment."""
    attempt: Attempt | None = None
    """Set if a retry must be able to find out whether the rewrite has succeeded."""

    @property
    def address(self) -> tuple[bytes, bytes]:
        """The `key` and the `collection` of a request."""
        return (self.member, self.key) if self.member else (self.key, b"")

    def value_in(self, seen: Decision) -> bytes | None:
        """Return the stored bytes that count."""
        return None if self.member and seen.version <= self.watermark else seen.value


def write_if(session: Session, key: bytes, condition: Condition, update: Update) -> Steps[bool]:
    """Apply an update if the key is ABSENT, or PRESENT, or in any case (NONE).

    Returns:
        Whether the condition held.

    Raises:
        CommandError: The update failed, or its outcome is unknown.
    """
    if update.stored is not None or condition is not Condition.ABSENT:
        seen = yield from _try(session, Target(key), update, condition)
        if seen.verdict is not Verdict.UNSUITABLE:
            return seen.verdict is Verdict.WON
        if not holds(condition, seen.value):
            return False  # SET NX on a live counter needs no lease.

    def plan(stored: bytes | None) -> Steps[Update | None]:
        yield []
        return update if holds(condition, stored) else None

    return (yield from rewrite(session, Target(key), plan))


def holds(condition: Condition, stored: bytes | None) -> bool:
    """Return whether a key with these stored bytes meets the condition ABSENT, PRESENT or NONE."""
    return condition is Condition.NONE or (stored is None) == (condition is Condition.ABSENT)


def rewrite(
    session: Session,
    target: Target,
    plan: Plan,
    on_won: OnWon | None = None,
    guess: Decision | None = None,
) -> Steps[bool]:
    """Apply the update that `plan` computes from a key's latest value.

    A `guess` is what an ordinary read has found. It counts only if the write confirms it.


    Returns:
        Whether `plan` asked for an update.

    Raises:
        CommandError: `plan` raised it, the update failed, or its outcome is unknown.
    """
    remembering = _remembering(plan)

    def record_plan(seen: Decision) -> Steps[Update | None]:
        return remembering(target.value_in(seen))

    if guess is not None and (yield from record_plan(guess)) is None:
        guess = None
    return (yield from rewrite_record(session, target, record_plan, on_won, guess))


def rewrite_record(
    session: Session,
    target: Target,
    plan: RecordPlan,
    on_won: OnWon | None = None,
    seen: Decision | None = None,
) -> Steps[bool]:
    """Do what `rewrite` does, with a plan that also sees the key's version and expiry.

    `seen` is the result of `read_latest`, if the caller has one.
    """
    deadline_us = now_us() + 1_000 * longest_wait_ms(session)
    pauses = 0
    while now_us() < deadline_us:
        seen = seen or (yield from read_latest(session, target))
        if (update := (yield from plan(seen))) is None:
            return False
        if _changes_nothing(seen, update) and not _needs_tombstone(target, seen):
            return True
        if target.attempt is not None and target.attempt.has_lost_receipt:
            raise CommandError(LOST_RECEIPT, "UNCERTAIN", reason=Reason.RECEIPT_LOST)
        if seen.verdict is not Verdict.UNSUITABLE:
            seen = yield from _compare_and_set(session, target, seen, update)
            if seen.verdict is Verdict.WON:
                if on_won is not None:
                    on_won(seen.version)
                return True
            if seen.value is None and seen.version:
                seen = None  # A failure that is answered from its receipt has no value.
        elif (lease := (yield from leases.acquire(session, target.key))) is None:
            pause = sleep(backoff(session.host.random.uniform, *_BACKOFF_S, pauses))
            # A header or another key that the command has read must stay as it is.
            is_only_read = not target.member and len(session.latches.names) == 1
            yield from without_latches(session, pause) if is_only_read else pause
            seen, pauses = None, pauses + 1
        elif (seen := (yield from _with_lease(session, target, plan, lease))) is None:
            return True
    raise NotBegun


def delete_version(session: Session, target: Target, version: int) -> Steps[Decision]:
    """Delete a record if it still has a version.

    Raises:
        CommandError: The delete failed, or its outcome is unknown.
    """
    update = Update(None, generation=generation_of(session))
    return _try(session, target, update, Condition.VERSION, version)


def has_rewritten(session: Session, target: Target, numbers: Sequence[int] = ()) -> Steps[bool]:
    """Return whether an earlier attempt's rewrite has succeeded, and bar those that have not.

    `numbers` are those of the attempts that may have tried. By default, all earlier ones may have.

    Raises:
        CommandError: A request failed.
    """
    if (attempt := target.attempt) is None:
        return False
    key, collection = target.address
    probes = [
        ConditionalCall(
            session.keyspace, key, _NEVER_HOLDS, collection, _round_id(attempt, x), attempt.began
        )
        for x in numbers or range(attempt.number)
    ]
    verdicts = {each.verdict for each in (yield from write_all(probes))}
    attempt.has_lost_receipt = bool(verdicts - {Verdict.WON, Verdict.FAILED})
    return Verdict.WON in verdicts


def _round_id(attempt: Attempt, number: int) -> bytes:
    return attempt.call_id + number.to_bytes(WRITE_ID_BYTES - len(attempt.call_id))


def _remembering(plan: Plan) -> Plan:
    """Return a plan that runs again only for another value, because a run may write parts."""
    last: tuple[bytes | None, Update | None] | None = None

    def remembering(stored: bytes | None) -> Steps[Update | None]:
        nonlocal last
        if last is None or last[0] != stored:
            last = stored, (yield from plan(stored))
        return last[1]

    return remembering


def _changes_nothing(seen: Decision, update: Update) -> bool:
    return seen.value is None and update.stored is None


def _needs_tombstone(target: Target, seen: Decision) -> bool:
    """Return whether to write the delete of an absent key, which a `get_or_set` must notice."""
    return not target.member and seen.verdict is not Verdict.UNSUITABLE


# ---- by Paxos --------------------------------------------------------------------------------


def _compare_and_set(
    session: Session, target: Target, seen: Decision, update: Update
) -> Steps[Decision]:
    if seen.value is None:
        return _try(session, target, update, Condition.ABSENT)
    return _try(session, target, update, Condition.VERSION, seen.version)


def _try(
    session: Session, target: Target, update: Update, condition: Condition, version: int = 0
) -> Steps[Decision]:
    request = _request(update)._replace(condition=condition, version=version)
    if target.attempt is None:
        return _call(session, target, request, update.generation)
    return _call_with_id(session, target, target.attempt, request, update.generation)


def _call_with_id(
    session: Session, target: Target, attempt: Attempt, request: ConditionalRequest, generation: int
) -> Steps[Decision]:
    """Make one round of an attempt. If its outcome is unknown, the client's retry finds it out."""
    host, (key, collection) = session.host, target.address
    call = ConditionalCall(
        session.keyspace, key, request._replace(is_first=True), collection,
        _round_id(attempt, attempt.number), max(host.clock.tick(host.wall_ms()), attempt.began),
        generation,
    )  # fmt: skip
    seen: Decision = yield from execute(call)
    if seen.verdict is Verdict.FAILED:
        raise CommandError("a retry has replaced this attempt", "TRYAGAIN")
    if seen.verdict is Verdict.FORGOTTEN:  # The next round reads again, and has a later timestamp.
        host.clock.observe(Timestamp(seen.version), host.wall_ms())
    return seen


def _request(update: Update) -> ConditionalRequest:
    if update.stored is None:
        return ConditionalRequest(Action.DELETE, is_raw=True)
    return ConditionalRequest(
        Action.PUT,
        value=update.stored,
        ttl_ms=update.expires_ms,
        is_ttl_absolute=True,
        keep_ttl=update.keeps_ttl,
        is_raw=True,
    )


def read_latest(session: Session, target: Target) -> Steps[Decision]:
    """Read from a majority of the replicas. A typed key without members counts as absent."""
    return _call(session, target, _READ)


def _call(
    session: Session, target: Target, request: ConditionalRequest, generation: int = 0
) -> Steps[Decision]:
    key, collection = target.address
    seen: Decision = yield from execute(
        ConditionalCall(session.keyspace, key, request, collection, generation=generation)
    )
    is_typed = not collection and type_in(seen.value) is not None
    if is_typed and (yield from retire_if_empty(session, key)):
        return seen._replace(value=None, expires_ms=0)
    return seen


# ---- under a lease ---------------------------------------------------------------------------


def _with_lease(
    session: Session, target: Target, plan: RecordPlan, lease: leases.Lease
) -> Steps[Decision | None]:
    """Read a key again, write its update, and release its lease.

    Returns:
        None after the write, or the key's state if it no longer needs a write under a lease.
    """
    try:
        generation = generation_of(session)  # A flush must not be followed by an older value.
        seen = yield from read_latest(session, target)
        update = yield from plan(seen)
        if update is None or _changes_nothing(seen, update) or seen.verdict is Verdict.WON:
            yield from leases.release(lease)
            return seen
        if now_us() >= lease.ends_us:
            raise CommandError("the key's lease ran out, and nothing was changed", "TRYAGAIN")
        update = update._replace(generation=update.generation or generation)
        yield from _write(session, target, seen, update, max(lease.version, seen.version + 1))
    except Exception:
        yield from leases.release(lease)
        raise
    if not (yield from leases.release(lease)):
        text = "the write was stored after the key's lease had ended, so another may overlap it"
        raise CommandError(text, "UNCERTAIN")
    return None


def _write(
    session: Session, target: Target, seen: Decision, update: Update, timestamp: int
) -> Steps[None]:
    """Store an update with a plain write, on a majority of all the key's replicas."""
    if (keyspace := session.host.node.topology.keyspace(session.keyspace)) is None:
        raise CommandError(f"keyspace {session.keyspace!r} does not exist")
    if update.keeps_ttl and seen.value is not None:
        update = update._replace(expires_ms=requested_expiry(seen.expires_ms))
    key, collection = target.address
    write = update.as_write(keyspace.name, key)._replace(
        collection=collection, write_id=os.urandom(WRITE_ID_BYTES), timestamp=timestamp
    )
    write = yield from _keeping_increments(session, keyspace, write, target.value_in(seen))
    yield from unbuffered(session, commit(session, [write], needs_majority=True))


def _keeping_increments(
    session: Session, keyspace: Keyspace, write: Write, old: bytes | None
) -> Steps[Write]:
    """Turn a put of a number over a counter into a write that loses no concurrent increment.

    A put would cancel the increments that have arrived since `old` was read, which INCRBYFLOAT and
    `GETSET key 0` must keep.
    """
    put = write.operation
    before, after = amount_in(old or b""), amount_in(put.value)
    if before is None or after is None:
        return write
    read = Read(
        write.keyspace, write.key, write.collection, majority(keyspace.n),
        consistency=Consistency.GLOBAL, with_versions=True,
    )  # fmt: skip
    result = yield from as_node(execute(read))
    if not is_counter(result) or (now := amount_in(result.value or b"")) is None:
        return write
    count = counter_in(result)
    default_ms = keyspace.ttl_s and session.now_ms() + 1_000 * keyspace.ttl_s
    base = CounterBase(
        stamp=max(write.timestamp or 0, count.base.stamp + 1 if count.base else 0),
        write_id=write.write_id or b"",
        value=put.value if now == before else value_text(after + now - before),
        expires_ms=stored_expiry(put.expires_ms or default_ms or NEVER),
        is_sure=True,
    )
    return write._replace(operation=Join.of(COUNTER, count.put(base)), timestamp=base.stamp)
