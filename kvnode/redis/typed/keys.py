"""One command's view of a typed key, through which it reads and writes members.

A member's *name* is its entry key without `MEMBER_MARK`. It begins with a letter that belongs to
the key's type, and each type defines the rest.

Invariants:
- A command sees only the members above the watermark, judged by the time of its moment.
- A member's timestamp exceeds the watermark, and that of the version which the command has read.
- A key's header, with any TTL that the request sets, is stored with its members or earlier.
- The timestamp is taken before the header is read. A member that races with a delete or an expiry
  therefore tends to be removed with the key, and not to be left without a header.
- An expiry does not remove the members of a command that has renewed it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, TypeAlias, TypeVar

from kvnode.core.constants import KEY_BYTES_MAX, PAGE_KEYS, PAGE_KEYS_SMALL
from kvnode.core.keys import encode_key, partition_of_key
from kvnode.core.messages.events import ErrorCode, Failure, GetResult
from kvnode.core.messages.scans import ScanDetail
from kvnode.core.ring.quorums import write_quorums
from kvnode.core.ring.topology import Consistency
from kvnode.core.typed_keys import MEMBER_MARK, KeyType, MemberKey, type_in
from kvnode.core.versions.hlc import LOGICAL_BITS, Timestamp
from kvnode.core.versions.resolve import Confidence
from kvnode.core.versions.types.header import Header
from kvnode.core.writes.put import Delete, Put
from kvnode.redis.procedures.steps import (
    REQUESTS_PER_STEP,
    Steps,
    Unbuffered,
    as_node,
    error_of,
    execute,
    read_all,
    sleep,
    write_all,
)
from kvnode.redis.protocol.replies import CommandError, WrongType
from kvnode.redis.protocol.reply_memory import ELEMENT_COST
from kvnode.redis.state.session import Session
from kvnode.redis.state.terms import Attempt
from kvnode.redis.values.access import checked, for_writer
from kvnode.redis.values.attempts import (
    OwnWrite,
    last_change,
    overwrite_during,
    own_write,
)
from kvnode.redis.values.buffer import buffer_of
from kvnode.redis.values.headers import (
    has_members,
    header_in,
    header_read,
    header_write,
    member_scan,
    retire,
)
from kvnode.redis.values.latching import require_key_alone
from kvnode.redis.values.rewrites import (
    OnWon,
    Plan,
    Target,
    delete_version,
    has_rewritten,
    read_latest,
    rewrite,
)
from kvnode.redis.values.stored import generation_of
from kvnode.runtime.clients.requests import (
    Decision,
    Read,
    Request,
    ScanRequest,
    ScanResult,
    Write,
)
from kvproto.formats.conditional import Verdict
from kvproto.formats.expiry import NEVER, stored_expiry

T = TypeVar("T")

TYPED_KEY_BYTES_MAX = KEY_BYTES_MAX - 512
"""The longest name of a typed key. The rest of the limit on keys is for the names of members."""
MEMBERS_PER_STEP = REQUESTS_PER_STEP // 2
"""A command that names more members than this opens its key again for each such group."""
REPLY_MEMBERS_MAX = 100_000
"""The most members in one reply."""
_NEAR_EXPIRY_MS = 500
"""A command that renews a key which expires this soon stores the header before its members."""
ID_BYTES = 16
"""The length of the hash that stands for a member in its name."""


Attempts: TypeAlias = Mapping[bytes, Attempt]
"""For each member that is written under a call id, the attempt that writes it."""


class Member(NamedTuple):
    """A member that counts."""

    name: bytes
    value: bytes
    timestamp: int


class Span(NamedTuple):
    """The members whose names begin with `prefix` and lie in [start, end)."""

    prefix: bytes
    start: bytes = b""
    end: bytes = b""
    """An empty bound means no bound."""
    is_reverse: bool = False


class Page(NamedTuple):
    """Some members of a span, in its order. They can be few or none although more follow."""

    members: list[Member]
    cursor: bytes
    """Where the next page begins, or empty after the last."""


def member_id(member: bytes) -> bytes:
    """Return the hash that stands for a member of any length. It is stored, and must not change."""
    return hashlib.blake2b(member, digest_size=ID_BYTES).digest()


def member_key(name: bytes) -> MemberKey:
    """Return the entry key under which a member is stored."""
    return MemberKey(MEMBER_MARK + name)


def in_order_of_writing(members: list[Member]) -> list[Member]:
    """Sort a short reply by timestamp, which resembles the order of a small key in Redis."""
    is_short = len(members) <= MEMBERS_PER_STEP
    return sorted(members, key=lambda member: member.timestamp) if is_short else members


class TypedKey:
    """A key of one type, as one command sees it. `open` must run before any other step.

    Args:
        session: The command's session.
        key: The key's name, which is checked here.
        key_type: The type that the command works on.
        writes: Whether the command writes. It then needs no right to read. It also makes do with
            one replica if a read quorum is out of reach, so both sides of a partition can write.
            A node that has no write quorum either does not, because a command that finds nothing
            to remove would succeed with that replica's stale reply.
        attempts: By the member's name, the attempts whose plain writes a retry must recognise.

    Raises:
        CommandError: The key is empty, too long or reserved.
    """

    def __init__(
        self,
        session: Session,
        key: bytes,
        key_type: KeyType,
        *,
        writes: bool = False,
        attempts: Attempts | None = None,
    ) -> None:
        if len(checked(key)) > TYPED_KEY_BYTES_MAX:
            limit = f"{TYPED_KEY_BYTES_MAX:,} bytes"
            raise CommandError(f"the key of a {key_type.label} must be at most {limit}")
        self.session, self.key, self.key_type = session, key, key_type
        self._writes, self._r = writes, 0
        self._attempts = attempts or {}
        self._own_writes: dict[bytes, OwnWrite] = {}
        self.as_shown: Callable[[bytes], bytes] = bytes
        """Converts a member's value to the form whose digest a client can compute."""
        self.watermark = 0
        """A member counts if its timestamp is above this. It is 0 until the key is opened."""
        self._renewed_at = 0
        """The value that `stamp` had when the request's TTL was last written."""
        self._generation = generation_of(session)
        wall_ms = session.host.wall_ms()
        self.now_ms = session.moment.at_ms or wall_ms
        self.stamp: int = session.host.clock.tick(wall_ms) if writes else 0
        """The timestamp of the command's next write. Reads raise it as far as they need to."""
        self.increment_stamp = self.stamp
        """The timestamp for adding to a member that counts. Reads do not raise it."""

    # ---- opening ---------------------------------------------------------------------------

    def open(self, names: Sequence[bytes] = ()) -> Steps[list[Member | None]]:
        """Read the header, and return the members with these names.

        Raises:
            CommandError: The key has another type, or a read failed.
        """
        first, rest = names[: REQUESTS_PER_STEP - 1], names[REQUESTS_PER_STEP - 1 :]
        found = self._counting(first, (yield from self.open_with(self.reads(first))))
        return found + (yield from self.get(rest)) if rest else found

    def open_page(self, span: Span, limit: int = PAGE_KEYS_SMALL) -> Steps[Page]:
        """Read the header, and return the first page of a span."""
        (result,) = yield from self.open_with([self.scan(span, limit)])
        return self.page_in(result)

    def open_with(self, requests: Sequence[Request]) -> Steps[list[Any]]:
        """Read the header in one step with other requests, and return their results.

        The requests must be safe to repeat.
        """
        own, *results = yield from self.run([header_read(self.session, self.key), *requests])
        self.own: GetResult = own
        """The read of the key itself. It is also set if the key has another type."""
        self.header = header = header_in(own)
        self.watermark = header.watermark(self.now_ms)
        found = header.type_at(self.now_ms)
        is_string = own.value is not None and type_in(own.value) is None
        if is_string or found not in (None, self.key_type):
            raise WrongType
        self.has_type = found is not None
        """Whether the header has the type. The key may have members without, and the reverse."""
        if self._writes:
            self._note_expiry()
            least = self.watermark if self.has_type else header.least_stamp(self.now_ms)
            if least >= self.stamp:
                host = self.session.host
                if least > host.clock.last and least >> LOGICAL_BITS >= host.wall_ms():
                    # Deleting and creating a key in a loop must not push the clocks ahead.
                    yield from sleep(0.001)
                self.stamp_after(least)
        return results

    # ---- reading ---------------------------------------------------------------------------

    def reads(self, names: Sequence[bytes], *, with_versions: bool = False) -> list[Request]:
        """Return the requests that read members. `member_in` interprets their results."""
        keyspace, key = self.session.keyspace, self.key
        attempts = self._attempts
        in_full = {x for x in names if with_versions or (x in attempts and attempts[x].looks_back)}
        return [
            Read(keyspace, MemberKey(MEMBER_MARK + name), key, with_versions=name in in_full)
            for name in names
        ]

    def member_in(self, name: bytes, result: GetResult) -> Member | None:
        """Return the member that a read has found if it counts, and stamp later writes above it."""
        if self._writes and result.timestamp >= self.stamp:
            self.stamp_after(result.timestamp)
        value = result.value if result.timestamp > self.watermark else None
        if (attempt := self._attempts.get(name)) is not None:
            changed_at = max(last_change(result), self.header.cleared)
            self._own_writes[name] = own_write(
                attempt, result, value and self.as_shown(value), changed_at
            )
        return None if value is None else Member(name, value, result.timestamp)

    def earlier_write(self, name: bytes) -> OwnWrite | None:
        """Return the write that an earlier attempt has made of a member which has been read."""
        own = self._own_writes.get(name)
        return own if own is not None and own.is_earlier else None

    def existed(self, name: bytes, found: Member | None) -> bool:
        """Return whether a member existed before the call, given what this attempt has found."""
        earlier = self.earlier_write(name)
        return found is not None if earlier is None else earlier.digest != 0

    def get(self, names: Sequence[bytes]) -> Steps[list[Member | None]]:
        """Return the members with these names."""
        found: list[Member | None] = []
        size = 0
        for start in range(0, len(names), REQUESTS_PER_STEP):
            some = names[start : start + REQUESTS_PER_STEP]
            found += self._counting(some, (yield from self.run(self.reads(some))))
            size += sum([len(each.value) for each in found[start:] if each is not None])
            self.require_fits(0, size, "")
        return found

    def page(self, span: Span, limit: int = PAGE_KEYS, cursor: bytes = b"") -> Steps[Page]:
        """Return a page of a span, with at most `limit` members."""
        (result,) = yield from self.run([self.scan(span, limit)._replace(cursor=cursor)])
        return self.page_in(result)

    def take(
        self, span: Span, count: int | None, *, first: Page | None = None, advice: str = ""
    ) -> Steps[list[Member]]:
        """Return the first `count` members of a span, or all if `count` is None.

        Args:
            span: The members.
            count: The most members to return.
            first: The span's first page, if `open_page` has returned it.
            advice: What the error advises if the members do not fit into one reply.

        Raises:
            CommandError: There are too many members for one reply, or a read failed.
        """
        limit = PAGE_KEYS if count is None else max(1, min(count, PAGE_KEYS))
        page = first or (yield from self.page(span, min(limit, PAGE_KEYS_SMALL)))
        members: list[Member] = []
        size = 0
        while True:
            fresh = page.members if count is None else page.members[: count - len(members)]
            members += fresh
            size += sum([len(each.name) + len(each.value) for each in fresh])
            self.require_fits(len(members), size, advice)
            if not page.cursor or len(members) == count:
                return members
            if len(page.members) < PAGE_KEYS_SMALL:  # Deleted members have shortened the page.
                limit = min(4 * limit, PAGE_KEYS)
            page = yield from self.page(span, limit, page.cursor)

    def count_page(self, span: Span, limit: int, cursor: bytes) -> Steps[tuple[int, bytes]]:
        """Return the number of members in a page of a span, and its cursor. 0 is no limit."""
        if self.watermark > self.header.swept:  # Some stored members may not count.
            members, cursor = yield from self.page(span, limit, cursor)
            return len(members), cursor
        what = ScanDetail.KEYS if limit else ScanDetail.COUNT
        (page,) = yield from self.run([self.scan(span, limit)._replace(what=what, cursor=cursor)])
        return page.total, page.cursor

    # ---- writing ---------------------------------------------------------------------------

    def stamp_after(self, timestamp: int) -> None:
        """Make the command's next write newer than a timestamp."""
        host = self.session.host
        now_ms = host.wall_ms()
        host.clock.observe(Timestamp(timestamp), now_ms)
        self.stamp = max(host.clock.tick(now_ms), timestamp + 1)

    @property
    def may_miss_delete(self) -> bool:
        """Whether the header was read without a quorum of replicas, as in a network partition."""
        return bool(self._r) or self.own.confidence == Confidence.STAND_INS

    def create(self) -> Steps[None]:
        """Give the header its type and the request's TTL. This must precede a member's write.

        The type is written again if the key may have been deleted elsewhere. Otherwise the member
        would be left without one, and scans and backups would omit it.
        """
        if self.has_type:
            if self.may_miss_delete and self.stamp > self.header.created:
                yield from self._write_header(self.header._replace(created=self.stamp))
            yield from self.renew()
            return
        if self.watermark > self.header.cleared:  # The new header makes the expiry permanent.
            require_key_alone(self.session, self.key)  # Another command may be renewing it.
        settings = self.session.host.node.topology.keyspace(self.session.keyspace)
        expires_ms = self.now_ms + 1_000 * settings.ttl_s if settings and settings.ttl_s else 0
        header = self.header.create(self.key_type, self.stamp, self.now_ms, expires_ms)
        yield from self._write_header(self.with_ttl(header) or header)

    def renew(self) -> Steps[None]:
        """Give a key that has its type the request's TTL, unless the key keeps its own."""
        terms = self.session.terms
        if terms.keep_ttl and (self.header.expiry or terms.expires_ms == NEVER):
            return
        if not self.has_type or (header := self.with_ttl(self.header)) is None:
            return
        old_ms = self.header.expiry
        yield from self._write_header(header)
        buffer, wall_ms = buffer_of(self.session), self.session.host.wall_ms
        if old_ms and buffer is not None and not buffer.is_exclusive:
            if old_ms > wall_ms() + _NEAR_EXPIRY_MS:
                buffer.after_commit.append(self._require_in_time(old_ms))
                return
            yield Unbuffered(buffer.store_header())
        if 0 < old_ms <= wall_ms():
            yield from self._outlast_expiry(old_ms)

    def _require_in_time(self, expires_ms: int) -> Steps[None]:
        """Raise CommandError if a renewal was so slow that the key's old expiry has removed it."""
        if expires_ms <= self.session.host.wall_ms():
            (own,) = yield from self.run([header_read(self.session, self.key)])
            if header_in(own).cleared >= expires_ms << LOGICAL_BITS:
                raise CommandError("the key expired while the write was being stored", "UNCERTAIN")

    def _outlast_expiry(self, expires_ms: int) -> Steps[None]:
        """Protect the command's writes from an expiry that has passed while it was being renewed.

        Another command may have found the key expired, and be raising the watermark for good.
        """
        require_key_alone(self.session, self.key)
        self.stamp_after(expires_ms << LOGICAL_BITS)
        self.increment_stamp = self.stamp
        yield from self._write_header(self.with_ttl(self.header) or self.header)

    def with_ttl(self, header: Header) -> Header | None:
        """Return a header with the request's TTL, or None if there is none to write."""
        terms, host = self.session.terms, self.session.host
        if not terms.has_ttl or self._renewed_at == self.stamp:
            return None
        self._renewed_at = self.stamp
        # An expiry removes the members up to the timestamp at which it was set. That one lies above
        # the members of the next step, so none outlives even a TTL that has already passed.
        touched = max(self.stamp + REQUESTS_PER_STEP, header.touched + 1)
        host.clock.observe(Timestamp(touched), host.wall_ms())
        expires_ms = terms.expires_ms or min(self.now_ms + terms.ttl_ms, NEVER)
        return header.touch(touched, stored_expiry(expires_ms))

    def _write_header(self, header: Header) -> Steps[None]:
        write = header_write(self.session, self.key, header)
        yield from execute(write._replace(generation=self._generation))
        self.header, self.has_type = header, True
        self._note_expiry()

    def _note_expiry(self) -> None:
        if (whole := self.session.whole) is not None and self.header.expires_ms:
            whole.note_expiry(self.session.keyspace, self.key, self.header.expiry)

    def writing(self, name: bytes, value: bytes | None, stamp: int) -> Write:
        """Return the request that stores a member, or removes it if `value` is None."""
        operation = Delete() if value is None else Put(value, NEVER)
        write = Write(
            self.session.keyspace, MemberKey(MEMBER_MARK + name), operation, self.key,
            timestamp=stamp, generation=self._generation,
        )  # fmt: skip
        own = self._own_writes.get(name)
        return write if own is None else own.apply_to(write, self.now_ms)

    def still_needed(self, changes: Mapping[bytes, T]) -> Mapping[bytes, T]:
        """Leave out the changes of an earlier attempt that another write has replaced."""
        done = {name for name, own in self._own_writes.items() if own.is_replaced}
        return {x: change for x, change in changes.items() if x not in done} if done else changes

    def write(self, changes: Mapping[bytes, bytes | None]) -> Steps[None]:
        """Store members and remove those whose value is None, creating the key if necessary.

        The members get consecutive timestamps in the order of `changes`.

        Raises:
            CommandError: A member is too large, or a write failed.
        """
        changes = self.still_needed(changes)
        values = [(name, value) for name, value in changes.items() if value is not None]
        for name, value in values:
            self.require_storable(name, value)
        if not all(map(self.earlier_write, changes)):
            yield from self.create() if values else self.renew()
        stamp, host = self.stamp, self.session.host
        self.stamp += len(changes)
        host.clock.observe(Timestamp(self.stamp), host.wall_ms())
        writes = [self.writing(*change, stamp + at) for at, change in enumerate(changes.items())]
        yield from write_all(writes)

    def rewrite(
        self, name: bytes, plan: Plan, on_won: OnWon | None = None, found: Member | None = None
    ) -> Steps[bool]:
        """Change one member by a conditional write, as kvnode.redis.values.rewrites does.

        A plan that stores a value must call `create` first, and use the expiry NEVER. `found` is
        the member, if the command has read it.
        """
        guess = found and Decision(Verdict.WON, found.timestamp, found.value, 0, b"")
        return rewrite(self.session, self._target(name), plan, on_won, guess)

    def remove_if_unchanged(self, member: Member, attempt: Attempt | None) -> Steps[Decision]:
        """Remove a member by a conditional write, which only one command can win."""
        target = Target(self.key, member_key(member.name), attempt=attempt)
        return delete_version(self.session, target, member.timestamp)

    def earlier_rewrite(
        self, name: bytes, *, is_increment: bool = False
    ) -> Steps[tuple[bytes | None, int] | None]:
        """Return a member's value and version if an earlier attempt's `rewrite` has succeeded.

        Otherwise none of them can succeed from now on. A retry must call this before `rewrite`.

        A plain write erases the member's receipts, but also the effect of an earlier attempt. The
        call therefore counts as having come just before a removal that was made during it, and an
        increment also before an assignment.
        """
        if not (yield from has_rewritten(self.session, target := self._target(name))):
            attempt = target.attempt
            if attempt is None or not (attempt.has_lost_receipt or attempt.failed_at):
                return None
            (read,) = yield from self.run(self.reads([name], with_versions=True))
            last = overwrite_during(attempt, read) if attempt.has_lost_receipt else None
            is_erased = last is not None and (last.is_tombstone or is_increment)
            changed_at = max(last_change(read), self.header.cleared)
            if not is_increment and 0 < changed_at <= min(attempt.began, attempt.failed_at):
                attempt.has_lost_receipt = False  # A counter has no receipts, but it is unchanged.
            is_late = attempt.yields_to(changed_at)
            if not (is_erased or (is_late and not is_increment)):
                return None
        seen = yield from read_latest(self.session, target)
        return target.value_in(seen), seen.version

    def _target(self, name: bytes) -> Target:
        attempt = self.session.terms.identified
        return Target(self.key, member_key(name), self.watermark, attempt=attempt)

    def after_removal(self) -> Steps[None]:
        """Remove the key's expiry if its last member is gone, as a new key must not inherit it."""
        if not (self.has_type and self.header.expiry):
            return
        for each in self.session.terms.attempts:  # Its client may give the member back.
            each.expires_ms = self.header.expiry
        buffer = buffer_of(self.session)
        if (yield from self._retire_if_empty()) or buffer is None or buffer.is_exclusive:
            return
        # Commands that share the latch may be removing the other members.
        buffer.after_commit.append(self._retire_if_empty())

    def _retire_if_empty(self) -> Steps[bool]:
        probe = has_members(self.session, self.key, self.key_type, self.watermark)
        with suppress(
            CommandError
        ):  # The removal stands, and the cleanup job checks the key later.
            if not (yield from as_node(probe)):
                yield from retire(self.session, self.key, self.header, self.now_ms)
                return True
        return False

    def require_storable(self, name: bytes, value: bytes, *, added_bytes: int = 0) -> None:
        """Raise CommandError if a member is too large. Call this before a command's first write.

        `added_bytes` are stored with the value, such as the score of a sorted set's member.
        """
        if len(value) > (limit := self.session.host.limits.value_bytes - added_bytes):
            what = f"a member of a {self.key_type.label}"
            raise CommandError(f"{what} must be at most {limit:,} bytes, got {len(value):,}")
        if (excess := len(self.key) + len(MEMBER_MARK) + len(name) - KEY_BYTES_MAX) > 0:
            raise CommandError(f"the key and the field together are {excess:,} bytes too long")

    # ---- requests and their results --------------------------------------------------------

    def run(self, requests: list[Request]) -> Steps[list[Any]]:
        """Run reads of this key, and return their results."""
        if not self._writes:
            return read_all(requests)
        return for_writer(self.session, (self.key,), self._run_for_write(requests))

    def _run_for_write(self, requests: list[Request]) -> Steps[list[Any]]:
        if self._r:
            requests = [
                each._replace(r=self._r) if isinstance(each, Read | ScanRequest) else each
                for each in requests
            ]
        responses: list[Any] = yield requests
        for request, response in zip(requests, responses, strict=True):
            if type(response) is Failure:
                lacks_quorum = response.code is ErrorCode.UNAVAILABLE and type(request) is not Write
                is_each = self.session.scope().level is Consistency.EACH  # It allows no r.
                if self._r or is_each or not lacks_quorum or not self._can_write():
                    raise error_of(response)
                self._r = 1
                return (yield from self._run_for_write(requests))
        return responses

    def _can_write(self) -> bool:
        """Return whether enough nodes are healthy for a write to this key."""
        node, name = self.session.host.node, self.session.keyspace
        topology = node.topology
        if (keyspace := topology.keyspace(name)) is None:
            return False
        partition = partition_of_key(encode_key(name, self.key), topology.partition_bits)
        healthy = [x.number for x in topology.members if node.coordinator.is_healthy(x.number)]
        return all(
            (len(healthy) if keyspace.sloppy else quorum.count(healthy)) >= quorum.needed
            for quorum in write_quorums(topology, partition, keyspace, self.session.scope())
        )

    def _counting(self, names: Sequence[bytes], results: list[Any]) -> list[Member | None]:
        return [self.member_in(*pair) for pair in zip(names, results, strict=True)]

    def scan(self, span: Span, limit: int) -> ScanRequest:
        """Return the request for the first page of a span. `page_in` interprets its result."""
        return member_scan(self.session, self.key, span.prefix, self.watermark)._replace(
            start=span.start and MEMBER_MARK + span.start,
            end=span.end and MEMBER_MARK + span.end,
            is_reverse=span.is_reverse,
            limit=limit,
        )

    def page_in(self, result: ScanResult) -> Page:
        """Return the members of a scan that count, and stamp later writes above them."""
        skip, watermark = len(MEMBER_MARK), self.watermark
        members = [
            Member(key[skip:], row.value, row.timestamp)
            for key, row in zip(result.keys, result.rows, strict=True)
            if row.timestamp > watermark
        ]
        if self._writes and members:
            newest = max([each.timestamp for each in members])
            if newest >= self.stamp:
                self.stamp_after(newest)
        return Page(members, result.cursor)

    def require_fits(self, count: int, size: int, advice: str) -> None:
        """Raise CommandError if so many members, or bytes, do not fit into one reply."""
        limit = self.session.host.limits.client_bytes
        if count > REPLY_MEMBERS_MAX or size > limit:
            most = f"{REPLY_MEMBERS_MAX:,} members and {limit:,} bytes"
            raise CommandError(f"a reply has at most {most}: {advice or 'read fewer members'}")
        if (memory := self.session.reply_memory) is not None:
            memory.hold(size + 2 * ELEMENT_COST * count)  # A member has a name and a value.
