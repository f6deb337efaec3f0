"""Keeps the writes of a command, a transaction or a script, and stores them in one commit.

Handlers do not know of the buffer. It intercepts their requests, turns writes into drafts
(kvnode.redis.values.drafts), and lays those over the reads and scans that follow.

| request | a single command | a *run*: a transaction or a script |
|---|---|---|
| put, delete, join | waits | waits |
| increment, touch | waits only behind another write | waits |
| conditional write of a member | cannot wait | waits if the key's latch excludes all commands |
| conditional write of a string, scan of a keyspace | cannot wait | cannot wait |

A request that cannot wait stores the buffer first. A single command then writes as it goes.

Invariants:

- Nothing is stored unless the latches were held just before, and all timestamps are older than that
  check. A command that has lost a latch therefore replaces nothing that others have written since.
  Only a pipeline's command on one key goes on, as a write that follows theirs.

- A command that has stored nothing starts again if it loses a latch.
- A command that has stored nothing ends once its caller has given up.
- A run that has stored something ends with its result or with UNCERTAIN.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, Final, TypeVar

from kvnode.core.base.moment import PRESENT
from kvnode.core.messages.events import ErrorCode, Failure, GetResult, Outcome
from kvnode.core.ring.quorums import majority
from kvnode.core.ring.topology import Consistency
from kvnode.core.writes.join import Join
from kvnode.core.writes.touch import Touch
from kvnode.redis.procedures.steps import (
    REQUESTS_PER_STEP,
    AsNode,
    Step,
    Steps,
    Traced,
    Unbuffered,
    as_node,
    error_of,
    write_all,
)
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.values.commits import (
    COMMIT_BYTES_MAX,
    COMMIT_WRITES_MAX,
    commit,
    in_stages,
    repeat_overtaken,
    within_limits,
)
from kvnode.redis.values.draft_scans import DraftScans, MemberDrafts
from kvnode.redis.values.drafts import OVERWRITES, Address, Draft
from kvnode.redis.values.latching import (
    NotBegun,
    StartAgain,
    has_lost_latch,
    has_majority,
    is_losing_latch,
    isolates,
    longest_wait_ms,
    take_latches_again,
)
from kvnode.redis.values.stored import discard
from kvnode.runtime.clients.requests import (
    ConditionalCall,
    Decision,
    Read,
    Request,
    Response,
    ScanRequest,
    ScanResult,
    Write,
    WriteResult,
)
from kvnode.runtime.clock import now_us
from kvproto.formats.amounts import amount_in
from kvproto.formats.conditional import Action, Verdict
from kvproto.formats.reserved import HIDDEN_KEY_MARK, MANIFEST_MARK

T = TypeVar("T")

RUN_WRITES_MAX = 65_536
"""A run stores its buffer early once that has this many records, or `RUN_BYTES_MAX` bytes."""
RUN_BYTES_MAX = 32 << 20

NOT_APPLIED: Final = ("NOREPLICAS", "TRYAGAIN")
"""The codes after which a client may repeat a command, because it has had no effect."""

_BLIND = (*OVERWRITES, Join)
"""The operations whose results do not depend on the stored record."""
_LOST_LATCH = "this node lost a key's latch, so another command may have used the key meanwhile"


class WriteBuffer:
    """The writes of one attempt of a command.

    Args:
        session: The command's session.
        is_run: Whether it is a transaction or a script.
        uses_reads: Whether its writes may depend on its reads, so that a lost latch fails it.
    """

    def __init__(self, session: Session, *, is_run: bool = False, uses_reads: bool = False) -> None:
        self.session, self.is_run, self.uses_reads = session, is_run, uses_reads
        self.is_exclusive = is_run
        """Whether the command holds all its keys' latches exclusively."""
        self.needs_majority = session.latches.needs_majority
        """Whether a majority of each key's replicas must store the commit."""
        self.has_unrelated_members = False
        """Whether each member is the only write of a command, so that they need no commit."""
        self.has_stored = False

        """Whether a write may have reached the store."""
        self.writes = 0
        """The number of writes that it has taken."""
        self.is_open = True
        """Whether writes wait. Otherwise those of each step are stored at once."""
        self.failure: CommandError | None = None
        """Set once a run must end without storing anything more."""
        self.after_commit: list[Steps[Any]] = []
        """The work that follows the commit, such as messages."""
        self.loans: dict[tuple[str, bytes], Any] = {}
        """The lists that the command has borrowed (kvnode.redis.typed.lists.loans)."""
        self.popped: dict[tuple[str, bytes], list[Any]] = {}
        """The items that it has deleted from those in order to return them to its client."""
        self.on_end: list[Callable[[bool], Steps[None]]] = []
        """These run before `after_commit` or after a failure, and get which of the two it is."""
        self._message_bytes = 0
        self._manifests: set[tuple[Address, bytes]] = set()
        """The large values whose parts are written, and whose manifests have not been sent."""
        self._clear()

    def _clear(self) -> None:
        self._drafts: dict[Address, Draft] = {}
        """In the order of their first writes, and so headers before their members."""
        self._scans = DraftScans()
        self._numbers: set[Address] = set()
        """The records in which a run has read a number, and which may therefore be counters."""
        self._followers: set[tuple[str, bytes]] = set()

        self._size = self._since_ms = 0

        self._needs_rights = False

    @property
    def may_restart(self) -> bool:
        """Whether `StartAgain` may be raised."""
        return not self.has_stored and self.session.latches.is_alone

    @property
    def has_parts(self) -> bool:
        """Whether `discard_parts` has anything to do."""
        return bool(self._manifests)

    def has_changed(self, keyspace: str, key: bytes) -> bool:
        """Return whether a write of a key or of one of its members is waiting."""
        draft = self._drafts.get((keyspace, b"", key))
        return bool(self.member_drafts(keyspace, key)) or (draft is not None and draft.is_changed)

    def member_drafts(self, keyspace: str, key: bytes) -> MemberDrafts | None:
        """Return the drafts of a key's members, or None if the store has its members."""
        return self._scans.drafts_of((keyspace, key))

    def decides(self, keyspace: str) -> bool:
        """Return whether the latches exclude all other commands from the members of its keys."""
        session = self.session
        is_isolated = self.is_exclusive and self.is_open and isolates(session.host, keyspace)
        return is_isolated and has_majority(session)

    def send_later(self, publishing: Steps[Any], size: int) -> None:
        """Keep a message of a run until its commit.

        Raises:
            CommandError: The run's messages would need too much memory.
        """
        self._message_bytes += size
        if self._message_bytes > (limit := self.session.host.limits.client_bytes):
            raise CommandError(f"a script or a transaction can publish at most {limit:,} bytes")
        self.after_commit.append(publishing)

    def add_follower(self, keyspace: str, key: bytes) -> None:
        """Make a key's writes wait for the earlier ones that go to other replicas."""
        self._followers.add((keyspace, key))

    def rely_on_latches(self) -> None:
        """Note that the latches have taken the place of a conditional write."""
        self.uses_reads = self.needs_majority = True

    # ---- intercepting requests -------------------------------------------------------------

    def around(self, steps: Steps[T]) -> Steps[T]:
        """Run a generator that has not been started with its writes in the buffer."""
        resume: Callable[[Any], Step] = steps.send
        value: Any = None
        try:
            while True:
                try:
                    step = resume(value)
                except StopIteration as done:
                    result: T = done.value
                    return result
                resume = steps.send
                try:
                    if type(step) is list:
                        value = yield from self._perform(step, step)
                    elif isinstance(step, AsNode | Traced):
                        value = yield from self._perform(step, step.requests)
                    elif type(step) is Unbuffered:
                        value = yield from step.steps
                    else:
                        value = yield step
                except Exception as error:  # noqa: BLE001 (passed on to the generator)
                    resume, value = steps.throw, error
        finally:
            value = None  # An exception would form a cycle with its traceback.
            steps.close()

    def _perform(self, step: Step, requests: list[Request]) -> Steps[list[Response]]:
        if not (self._drafts or self.is_run) and all(type(each) is Read for each in requests):
            responses: list[Any] = yield step
            return responses
        if self.is_run:
            self._require_caller()
        waits = [*map(self._waits, requests)]
        if None in waits:
            yield from self.store()
            waits = [*map(self._waits, requests)]
        waiting = [each for each, is_waiting in zip(requests, waits, strict=True) if is_waiting]
        unloaded = [each for each in waiting if self._needs_load(each)]
        failures = (yield from self._load(unloaded)) if unloaded else {}
        now_ms, responses, passed = self.session.now_ms(), [], []
        for request, is_waiting in zip(requests, waits, strict=True):
            if not is_waiting:
                passed.append(len(responses))
                responses.append(request)
            elif failures and (failure := failures.get(_address(request))):
                responses.append(failure)
            else:
                responses.append(self._answer(request, now_ms))
        self._needs_rights |= type(step) is AsNode and Write in map(type, waiting)
        if self._drafts and (not self.is_open or self._is_full()):
            yield from self._store_drafts()
        if passed:
            sent = [self._for_store(requests[place]) for place in passed]
            step = step._replace(requests=sent) if isinstance(step, AsNode | Traced) else sent
            for place, response in zip(passed, (yield step), strict=True):
                responses[place] = self._from_store(requests[place], response, now_ms)
        return responses

    def _waits(self, request: Request) -> bool | None:
        """Return whether the buffer answers a request, or None if it must be stored first."""
        if isinstance(request, ScanRequest):
            if not request.collection:
                return None if self._drafts else False
            return self._scans.knows(request)
        if isinstance(request, Read):
            return _address(request) in self._drafts
        if request.key.startswith(HIDDEN_KEY_MARK) and not request.collection:
            return False  # Nothing refers to a part, a lease or a note yet.
        if request.moment is not PRESENT:  # A procedure at this node stores its own writes.
            return None
        if isinstance(request, Write):
            is_needed_now = not (self.is_run or self._drafts or type(request.operation) in _BLIND)
            return None if is_needed_now else True
        if request.collection and request.write_id is None and self.decides(request.keyspace):
            return True
        is_read = request.request.action is Action.READ
        return False if is_read and _address(request) not in self._drafts else None

    def _needs_load(self, request: Request) -> bool:
        if isinstance(request, ScanRequest):
            return False
        draft = self._drafts.get(address := _address(request))
        if draft is not None and draft.is_loaded:
            return False
        if isinstance(request, Write):
            return type(request.operation) not in _BLIND or address in self._numbers
        if isinstance(request, Read) and request.collection and not request.with_versions:
            return draft is None or not draft.is_overwrite
        return True

    def _answer(self, request: Request, now_ms: int) -> Response:
        if isinstance(request, ScanRequest):
            settings: Any = self.session.host.node.topology.keyspace(request.keyspace)
            return self._scans.page(request, settings, now_ms)
        if isinstance(request, Read):
            return self._drafts[_address(request)].read(request, now_ms)
        draft = self._draft(address := _address(request))
        response: Response
        if isinstance(request, Write):
            response, value = draft.write(request, now_ms), request.operation.value
            if not request.collection and type(request.operation) in OVERWRITES:
                self._scans.note_replaced((request.keyspace, request.key))
        else:
            self.rely_on_latches()
            response, value = draft.decide(request, now_ms), request.request.value
        self.writes += 1
        self._size += len(request.collection) + len(request.key) + len(value)
        if not request.collection and value.startswith(MANIFEST_MARK):
            self._manifests.add((address, value))
        return response

    def _draft(self, address: Address) -> Draft:
        """Return the draft of a record, in order to write or load it."""
        host, (keyspace, collection, key) = self.session.host, address
        if (draft := self._drafts.get(address)) is None:
            self._since_ms = self._since_ms or host.wall_ms()
            draft = self._drafts[address] = Draft(host)
        if collection:
            self._scans.note_change((keyspace, collection), key, draft)
        return draft

    def _for_store(self, request: Request) -> Request:
        if type(request) is ScanRequest and request.collection:
            return self._scans.for_store(request)
        return request

    def _from_store(self, request: Request, response: Response, now_ms: int) -> Response:
        if isinstance(request, ScanRequest):
            if not (request.collection and isinstance(response, ScanResult)):
                return response
            return self._scans.overlaid(request, response, now_ms)
        if isinstance(response, GetResult):
            if self.is_run and response.value and amount_in(response.value) is not None:
                self._numbers.add(_address(request))
        elif request.collection or not request.key.startswith(HIDDEN_KEY_MARK):
            self.has_stored |= _may_have_written(request, response)
        return response

    # ---- loading drafts --------------------------------------------------------------------

    def load_members(self, keyspace: str, key: bytes, entries: list[bytes]) -> Steps[None]:
        """Load the drafts of the members with these entry keys.

        Raises:
            CommandError: A read failed.
        """
        unloaded = [each for each in entries if not self._drafts[keyspace, key, each].is_loaded]
        for failure in (yield from self._load([Read(keyspace, x, key) for x in unloaded])).values():
            raise error_of(failure)

    def _load(self, requests: Sequence[Request]) -> Steps[dict[Address, Failure]]:
        """Load the drafts for some requests, and return the failures of the others."""
        by_address, failures = {_address(each): each for each in requests}, {}
        reads = [self._load_request(each) for each in by_address.values()]
        while some := reads[:REQUESTS_PER_STEP]:
            del reads[:REQUESTS_PER_STEP]
            results = yield [*some] if self.session.host.gate is None else AsNode([*some])
            for read, result in zip(some, results, strict=True):
                request = by_address[address := _address(read)]
                if type(result) is GetResult:
                    self._size += len(result.value or b"")
                    now_ms = self.session.now_ms()
                    self._draft(address).load(result, now_ms, is_complete=read.r != 1)
                elif result.code is ErrorCode.UNAVAILABLE and not read.r and _is_blind(request):
                    reads.append(read._replace(r=1))  # Both sides of a partition can write.
                else:
                    failures[address] = result
        return failures

    def _load_request(self, request: Request) -> Read:
        assert not isinstance(request, ScanRequest)
        read = Read(
            request.keyspace, request.key, request.collection,
            request.r if isinstance(request, Read) else 0,
            with_header=not request.collection, with_versions=True,
        )  # fmt: skip
        topology = self.session.host.node.topology
        if type(request) is ConditionalCall and (keyspace := topology.keyspace(request.keyspace)):
            level = Consistency.GLOBAL if topology.is_multi_region else ""
            return read._replace(r=max(keyspace.r, majority(keyspace.n)), consistency=level)
        return read

    # ---- storing ---------------------------------------------------------------------------

    def store(self, *, is_final: bool = False) -> Steps[None]:
        """Store the waiting writes, because the command ends or a request cannot wait.

        Raises:
            CommandError: A write failed, or a latch is lost.
            StartAgain: A latch is lost, and nothing was stored.
        """
        is_done = is_final and self.has_stored and self.failure is None
        try:
            if self._drafts or (self.is_run and not is_done):
                yield from self._store_drafts()
            elif not is_final:
                self._require_caller()
        finally:
            self.is_open &= self.is_run

    def store_header(self) -> Steps[None]:
        """Store a single command's renewal of a key, which it can repeat if it starts again."""
        had_stored = self.has_stored
        yield from self._store_drafts()
        self.has_stored = had_stored

    def discard_parts(self) -> Steps[None]:
        """Delete the parts of the large values that were replaced in the buffer, or dropped."""
        for (keyspace, _, key), manifest in sorted(self._manifests):
            yield from discard(replace(self.session, keyspace=keyspace), key, manifest)

    def _is_full(self) -> bool:
        if not self.is_run:
            return len(self._drafts) > COMMIT_WRITES_MAX or self._size > COMMIT_BYTES_MAX
        # The store refuses a member whose timestamp is older than `max_skew_ms`.
        host = self.session.host
        is_old = host.wall_ms() - self._since_ms > host.limits.max_skew_ms // 2
        return is_old or len(self._drafts) > RUN_WRITES_MAX or self._size > RUN_BYTES_MAX

    def _store_drafts(self) -> Steps[None]:
        try:
            if self.failure is not None:
                raise self.failure
            several = [x.as_write(0) for x in self._drafts.values() if not x.is_one_write]
            for failure in (yield from self._load(several)).values() if several else ():
                raise error_of(failure)
            self._require_caller()
            self._require_latches()
            for writes in self._commits():
                steps = self._commit(writes)
                needs_rights = self._needs_rights and self.session.host.gate is not None
                yield from as_node(steps) if needs_rights else steps
        except CommandError as error:
            if self.is_run:
                self.failure = error
            raise
        finally:
            self._clear()

    def _commits(self) -> Iterator[list[Write]]:
        """Divide the drafts into commits, which is usually just one."""
        now_ms = self.session.now_ms()
        writes = [draft.as_write(now_ms) for draft in self._drafts.values() if draft.is_changed]

        stages = in_stages(self.session, writes, self._followers) if self._followers else [writes]
        for stage in stages:
            for some in within_limits(stage):
                for write in some if self._manifests else ():
                    shown = self._drafts[address := _address(write)].shown(now_ms)
                    self._manifests.discard((address, shown.value or b""))
                yield some

    def _commit(self, writes: list[Write]) -> Steps[None]:
        session, host, is_first = self.session, self.session.host, not self.has_stored
        is_unrelated = self.has_unrelated_members and all(each.collection for each in writes)
        # Peers drop the latches of a node that is silent for this long.
        ends_us = (
            now_us() + 1_000 * host.limits.silence_ms if self.is_run and self.may_restart else 0
        )
        try:
            if is_unrelated:
                results = yield from write_all(writes)
            else:
                results = yield from commit(
                    session, writes, needs_majority=self.needs_majority, starts_by_us=ends_us
                )
        except CommandError as error:
            self.has_stored |= error.code == "UNCERTAIN"
            if 0 < ends_us <= now_us() and self.may_restart and error.code in NOT_APPLIED:
                raise StartAgain from None
            if error.cause is ErrorCode.UNKNOWN_KEYSPACE and self.may_restart:  # noqa: SIM102
                if all(host.node.topology.keyspace(each.keyspace) for each in writes):
                    raise StartAgain from None  # A flush has ended the generation that it has read.
            if is_first or not self.is_open:
                raise
            raise uncertain(error) from None
        self.has_stored = True
        for write in writes:
            if type(write.operation) is Join:
                self._drafts[_address(write)].keep_totals(write)
        if any(each.newer for each in results):
            yield from repeat_overtaken(
                session, writes, results, lambda each: self._drafts[_address(each)].may_restamp
            )
        if self.uses_reads and self.is_open and has_lost_latch(session):
            raise CommandError(_LOST_LATCH, "UNCERTAIN")

    def _require_caller(self) -> None:
        if not self.has_stored and self.session.client.has_given_up:
            self.failure = NotBegun()
            raise self.failure

    def _require_latches(self) -> None:
        if self.may_restart and is_losing_latch(self.session):
            raise StartAgain
        if (self.uses_reads or self.is_run) and has_lost_latch(self.session):
            error = CommandError(_LOST_LATCH, "TRYAGAIN")
            raise uncertain(error) if self.has_stored else error


def buffered(new_buffer: Callable[[], WriteBuffer], attempt: Callable[[], Steps[T]]) -> Steps[T]:
    """Run the session's whole with a buffer, commit that, and return the last attempt's result.

    Raises:
        CommandError: The attempt raised it, and its buffer was dropped. Or the commit failed.
    """
    deadline_us = 0
    while True:
        buffer = new_buffer()
        session = buffer.session
        whole, first_follow_up = session.whole, len(session.follow_ups)
        assert whole is not None
        whole.buffer = buffer
        try:
            return (yield from buffer.around(_with_commit(buffer, attempt())))
        except StartAgain as again:
            wider = again.wider
        except CommandError as error:
            if not buffer.is_run:
                raise
            session.abandon_follow_ups(first_follow_up)
            raise uncertain(error) if buffer.has_stored else error from None
        finally:
            whole.buffer = None
        deadline_us = deadline_us or now_us() + 1_000 * longest_wait_ms(session)
        if now_us() >= deadline_us:
            raise NotBegun
        yield from take_latches_again(session, wider)


def _with_commit(buffer: WriteBuffer, steps: Steps[T]) -> Steps[T]:
    try:
        result = yield from steps
        yield Unbuffered(buffer.store(is_final=True))
    except (CommandError, StartAgain):
        yield Unbuffered(_end(buffer, is_committed=False))
        raise
    if buffer.on_end or buffer.has_parts:
        yield Unbuffered(_end(buffer, is_committed=True))
    yield from _follow_commit(buffer)
    return result


def _end(buffer: WriteBuffer, *, is_committed: bool) -> Steps[None]:
    for end in buffer.on_end:
        yield from end(is_committed)
    yield from buffer.discard_parts()


def _follow_commit(buffer: WriteBuffer) -> Steps[None]:
    buffer.is_open = buffer.is_run = False
    work, buffer.after_commit = buffer.after_commit, []
    for steps in work:
        yield from steps


def in_one_commit(session: Session, steps: Steps[T]) -> Steps[T]:
    """Give some steps a buffer of their own, unless their whole has one. They never start again.

    A procedure at a key's home has none, because its memory of the key must follow the store.
    """
    if (whole := session.whole) is None or whole.buffer is not None:
        return (yield from steps)
    whole.buffer = buffer = WriteBuffer(session)
    try:
        return (yield from buffer.around(_with_commit(buffer, steps)))
    finally:
        whole.buffer = None


def buffer_of(session: Session) -> WriteBuffer | None:
    """Return the buffer of the running command, if its writes wait in one."""
    buffer: WriteBuffer | None = None if session.whole is None else session.whole.buffer
    return buffer if buffer is not None and buffer.is_open else None


def undoes_writes(session: Session, error: CommandError) -> bool:
    """Return whether raising an error drops all that the running command has written."""
    buffer = buffer_of(session)
    return buffer is not None and not buffer.has_stored and error.code in NOT_APPLIED


def store_now(session: Session) -> Steps[None]:
    """Store the running command's buffer, because its next step cannot wait for the commit.

    Raises:
        CommandError: A write failed.
    """
    if (buffer := buffer_of(session)) is not None:
        yield Unbuffered(buffer.store())
        if not buffer.is_run:
            yield from _follow_commit(buffer)


def unbuffered(session: Session, steps: Steps[T]) -> Steps[T]:
    """Store the running command's buffer, and run steps whose writes go directly to the store."""
    if session.whole is None or (buffer := session.whole.buffer) is None:
        return (yield from steps)
    yield from store_now(session)
    buffer.has_stored = True
    result: T = yield Unbuffered(steps)
    return result


def after_commit(session: Session, steps: Steps[Any]) -> Steps[None]:
    """Run steps once the running command's writes are stored, which may be at once."""
    if (buffer := buffer_of(session)) is None:
        yield from steps
    else:
        buffer.after_commit.append(steps)


def keep_order(session: Session, key: bytes) -> None:
    """Never store a key's writes without the running command's earlier ones.

    A push needs that, and so does the removal of what has been copied to another key.
    """
    if (buffer := buffer_of(session)) is not None:
        buffer.add_follower(session.keyspace, key)


def uncertain(error: CommandError) -> CommandError:
    """Return the error of a command that has failed after it had stored some of its writes."""
    if error.code == "UNCERTAIN":
        return error
    why = str(error).removeprefix("ERR ")
    return CommandError(f"only some of the writes may have been stored: {why}", "UNCERTAIN")


def _address(request: Request) -> Address:
    return request.keyspace, request.collection, request.key  # type: ignore[union-attr]


def _is_blind(request: Request) -> bool:
    """Return whether a request is a write that needs no read quorum."""
    return type(request) is Write and type(request.operation) is not Touch


def _may_have_written(request: Request, response: Response) -> bool:
    if isinstance(response, Failure):
        return response.outcome is Outcome.UNCERTAIN
    if isinstance(request, ConditionalCall) and isinstance(response, Decision):
        return response.verdict is Verdict.WON and request.request.action is not Action.READ
    return type(response) is WriteResult
