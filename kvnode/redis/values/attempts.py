"""Runs commands as one attempt of a call that its client may repeat (docs/internals/retries.md).

The plain writes of a call have ids that begin with its call id, so the store treats them as the
puts of one client, and each attempt supersedes the earlier ones (kvnode.core.versions.duplicates):

    call id | u16 the attempt's number + 1 | u40 digest of the value that it found | u8 is repeat

Invariants:
- An attempt writes nothing with a timestamp after its end.
- A retry changes no record that holds, or has replaced, a write of an earlier attempt.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple, TypeVar

from kvnode.core.messages.events import Failure, GetResult
from kvnode.core.versions.duplicates import decode_replaced
from kvnode.core.versions.dvvset import Version
from kvnode.core.versions.paxos_note import is_proposal, is_rewrite, paxos_note_of
from kvnode.core.versions.receipts import latest_win
from kvnode.core.versions.types.counter import COUNTER, CounterState
from kvnode.redis.procedures.driver import Run
from kvnode.redis.procedures.steps import Steps, with_requests
from kvnode.redis.state.session import Session
from kvnode.redis.state.terms import ENDED, Allowance, Attempt, Terms
from kvnode.runtime.clients.requests import ConditionalCall, Read, Request, ScanRequest, Write
from kvproto.formats.reasons import Reason
from kvproto.policy.command_retries import CALL_ID_BYTES, digest_of

T = TypeVar("T")

_READS = frozenset((Read, ScanRequest))
_DIGEST = slice(CALL_ID_BYTES + 2, -1)


class OwnWrite(NamedTuple):
    """How an attempt writes one record."""

    write_id: bytes
    is_earlier: bool = False
    """Whether an earlier attempt has made the write."""
    timestamp: int = 0
    """That of the earlier write, if the record still holds it."""

    @property
    def is_replaced(self) -> bool:
        """Whether another write has followed the earlier one, so that nothing must be written."""
        return self.is_earlier and not self.timestamp

    @property
    def digest(self) -> int:
        """The digest of the value that the write found, which is 0 if there was none."""
        return int.from_bytes(self.write_id[_DIGEST])

    def apply_to(self, write: Write, now_ms: int) -> Write:
        """Give a write this identity. An earlier write is sent again, so that it reaches w."""
        if not self.is_earlier:
            return write._replace(write_id=self.write_id)
        return write._replace(write_id=self.write_id, timestamp=self.timestamp, began_ms=now_ms)


def under_terms(session: Session, steps: Steps[T]) -> Steps[T]:
    """Run a generator whose writes end with the session's attempt, and whose reads use its r."""
    if not (session.terms.attempts or session.terms.r):
        return steps

    def apply(requests: list[Request]) -> list[Request]:
        if not (r := session.terms.r) and _READS.issuperset(map(type, requests)):
            return requests
        until = session.terms.until
        return [_with_terms(each, until, r) for each in requests]

    def note(responses: list[Any]) -> None:
        if Failure in map(type, responses) and _has_expiry(responses):
            for each in session.terms.attempts:
                each.has_expired = True

    return with_requests(steps, apply, note)


def end_writes(session: Session, run: Run) -> None:
    """Let a session's running command write nothing more, as if it were an attempt that has ended.

    The session's terms pass that on to the homes of keys.
    """
    session.terms = Terms(Attempt(Allowance(ENDED)))
    run.amend = partial(_with_terms, until=ENDED, r=0)


def _with_terms(request: Request, until: int, r: int) -> Request:
    if isinstance(request, Read | ScanRequest):
        return request._replace(r=r) if r and not request.r else request
    # An exclusive call takes or removes a lease or a pop claim, which no caller can see.
    is_hidden = type(request) is ConditionalCall and request.request.is_exclusive
    return request._replace(until=until) if until and not is_hidden else request


def _has_expiry(responses: list[Any]) -> bool:
    return any(type(x) is Failure and x.reason is Reason.ATTEMPT_EXPIRED for x in responses)


def own_write(
    attempt: Attempt, read: GetResult | None, found: bytes | None, changed_at: int = 0
) -> OwnWrite:
    """Return how an attempt with a call id writes a record.

    Args:
        attempt: The attempt.
        read: The result of reading the record `with_versions`. A first attempt needs none.
        found: The value that the write is going to replace.
        changed_at: The timestamp of the latest write that has changed or removed the record.
    """
    writes = _writes_in(read) if read is not None and attempt.number else {}
    if earlier := [each for each in writes if each.startswith(attempt.call_id)]:
        own = OwnWrite(last := max(earlier), True, writes[last])
        attempt.replaced = own.digest
        return own
    if found is None and attempt.is_preceded:
        found = b""
    number = (attempt.number + 1).to_bytes(2)
    write_id = attempt.call_id + number + digest_of(found).to_bytes(5) + b"\0"
    if is_late := attempt.yields_to(changed_at):  # It counts as made, and replaced since.
        attempt.replaced = digest_of(found)
    return OwnWrite(write_id, is_late)


def last_change(read: GetResult) -> int:
    """Return when a record that was read `with_versions` was last written or removed.

    A tombstone's timestamp also rises with the receipt of each conditional write that fails. Every
    retry makes such a write to bar the earlier attempts, and must not take it for a removal.
    """
    if read.value is not None:
        return read.timestamp
    return max(map(_written_at, _versions_in(read)), default=read.timestamp)


def _written_at(version: Version) -> int:
    if not is_proposal(version.extension):
        return version.timestamp
    _, horizon, receipts = paxos_note_of(version.extension)
    return max(horizon, latest_win(receipts))  # The horizon covers a plain write before them.


def overwrite_during(attempt: Attempt, read: GetResult) -> Version | None:
    """Return a record's newest version, if a plain put or delete has made it during the call."""
    last = max(_versions_in(read), key=lambda one: one.timestamp, default=None)
    if last is None or last.type_tag == COUNTER.tag or last.timestamp <= attempt.began:
        return None
    if is_rewrite(last.extension):  # It stands for a conditional write.
        return None
    # A Paxos round that changes nothing proposes a plain version again, without any receipt.
    return None if is_proposal(last.extension) and paxos_note_of(last.extension).receipts else last


def repeat_id(write_id: bytes | None) -> bytes | None:
    """Return the id of the write that repeats another within one attempt."""
    return write_id and write_id[:-1] + b"\1"


def is_counter(read: GetResult) -> bool:
    """Return whether a record that was read `with_versions` is a counter, or has been one."""
    return any(one.type_tag == COUNTER.tag for one in _versions_in(read))


def counter_in(read: GetResult) -> CounterState:
    """Return the state of a counter that was read `with_versions`."""
    return COUNTER.state_of(_versions_in(read))


def _writes_in(read: GetResult) -> dict[bytes, int]:
    """Return the timestamps of the writes that a record holds, and 0 for those that it replaced."""
    versions = _versions_in(read)
    writes = {each: 0 for one in versions for each in decode_replaced(one.extension).plain}
    if not is_counter(read):
        return writes | {one.write_id: one.timestamp for one in versions}
    base, totals, _ = counter_in(read)
    # A write that has not reset the counter's increments is unfinished, and must be made again.
    if base is not None and (base.cut is not None or not totals.of):
        writes[base.write_id] = base.stamp
    return writes


def _versions_in(read: GetResult) -> Sequence[Version]:
    return () if read.detail is None else read.detail.versions
