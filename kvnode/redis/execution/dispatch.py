"""Finds a command in the table, checks it, and runs it together with its neighbours in a pipeline.

Consecutive commands of a connection form a *wave*, which begins when the previous one has ended.
The commands of a wave run concurrently. If two of them use the same key and one writes it, the
second runs in a later *stage* of the wave. A wave holds the latches of all its keys while it runs.

One command at a time would be too slow, because clients such as node-redis send all of an
application's requests through one connection. Other clients can see the writes of a wave in any
order.

Invariants:
- A connection gets the replies that it would get if its commands ran one after the other.
- A command that is unknown, malformed or not permitted has no effect.
- A bug in one command fails that command. If it stopped the node, the client would repeat the
  command on the next node, and stop that one too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import accumulate
from time import monotonic_ns
from types import GeneratorType
from typing import Any

from kvnode.core.messages.events import ErrorCode
from kvnode.core.requests.latches.table import EXCLUSIVE, Modes, can_share
from kvnode.core.ring.rights import Role
from kvnode.core.ring.topology import Evict
from kvnode.redis.execution.admission import admit_command, release
from kvnode.redis.execution.combining import COMBINED, join_similar, run_combined
from kvnode.redis.execution.event_rules import observe, order_of_observed
from kvnode.redis.execution.latch_modes import modes_of_call, pins_of_keys
from kvnode.redis.execution.observation import Observation
from kvnode.redis.execution.refusals import reason_for
from kvnode.redis.execution.resends import may_write
from kvnode.redis.execution.rights import keyspace_after, note_denial, require_rights, selected_keys
from kvnode.redis.execution.table import (
    COMMANDS,
    READS,
    SUBCOMMANDS,
    WRITES,
    Allowed,
    Availability,
    Command,
    Handler,
    Order,
)
from kvnode.redis.execution.takeovers import hand_over
from kvnode.redis.monitoring.slow_log import SLOW_US
from kvnode.redis.monitoring.spans import with_span
from kvnode.redis.monitoring.stats import LOOKUPS, UNKNOWN
from kvnode.redis.procedures.steps import Steps, together
from kvnode.redis.protocol.parser import ARGUMENT_COST
from kvnode.redis.protocol.replies import QUOTED, CommandError, Reply, Status, WrongArity, WrongType
from kvnode.redis.protocol.reply_memory import Postponed, ReplyMemory, size_of_reply
from kvnode.redis.state.session import Session, Transaction
from kvnode.redis.state.shared_calls import ALONE
from kvnode.redis.state.watch import Watch
from kvnode.redis.values.buffer import WriteBuffer, buffered
from kvnode.redis.values.headers import retire_if_empty
from kvnode.redis.values.latching import (
    NotBegun,
    StartAgain,
    end_of_wait_us,
    may_wait,
    release_latches,
    take_latches,
)
from kvnode.redis.values.matches import with_matches
from kvnode.redis.values.wholes import as_whole, new_moment
from kvnode.runtime.clock import now_us
from kvproto.text.formatting import printable

ARGUMENTS_MAX = 250_000
"""The most arguments of a command, and of a wave. They are checked in one turn."""
NAMED_KEYS_MAX = 100_000
"""The most keys of a command or a transaction. Their latches are taken in one turn."""
WAVE_COMMANDS_MAX = 256
"""The most commands of one connection that run concurrently."""
WAVE_READS_MAX = 128
"""A read waits for the next wave if it would bring the wave's keys above this number.

Each key may have a value of the largest size, and all values are held until the wave ends.
"""
WAVE_STAGES_MAX = 4
"""The most stages of a wave. Its first reply is sent only when its last stage has ended."""
WAVE_ARGUMENTS_PER_KEY = 16
"""So many arguments of a command such as HSET count as one further key of its wave.

A pipeline of such commands would otherwise have more requests in flight than a node queues.
"""
_NAME_BYTES_MAX = 32
_RUN_ALONE = (Order.ALONE, Order.POP)
_READ, _PUT, _PUSH, _MEMBERS = Order.READ, Order.PUT, Order.PUSH, Order.MEMBERS
"""Access to enum members is slow."""
_SCRIPTS = frozenset(("EVAL", "EVAL_RO", "EVALSHA", "EVALSHA_RO"))
_RUN_OTHERS = _SCRIPTS | {"EXEC"}
QUEUED = Status("QUEUED")


@dataclass(slots=True)
class Call:
    """A command with its arguments, or the reply that it gets without running."""

    command: Command | None
    arguments: list[bytes]
    order: Order = Order.READ
    keys: Sequence[bytes] = ()
    latches: Modes = field(default_factory=dict)
    reply: Reply = None
    observation: Observation | None = None
    """Collects the keyspace notifications, if any are wanted."""
    is_one_step: bool = True
    """Whether the command uses its keys in at most one request, and so need not run as a whole."""


class _Stages:
    """Divides the commands of a wave into stages, and combines their latches."""

    __slots__ = (
        "_argument_count", "_first", "_key_count", "_last_uses", "first_optional", "latches",
        "places",
    )  # fmt: skip

    def __init__(self, first: Call) -> None:
        self._first = first
        self._argument_count = self._key_count = 0
        self.first_optional = 1
        """The position from which all calls only read. The first call is never postponed."""
        self.places: list[list[int]] = [[]]
        """For each stage, the positions of its calls."""
        self._last_uses: dict[int, tuple[int, int]] = {}
        """For each latch, the last stage that uses it, and in which mode."""
        self.latches: Modes = {}
        self.add(first, 0)

    def add(self, call: Call, place: int) -> bool:
        """Put the call at a position into the earliest possible stage. Return whether it fits."""
        order, last_uses, latches, stage = call.order, self._last_uses, self.latches, 0
        key_count = self._key_count + len(call.keys)
        if order is _MEMBERS:
            key_count += len(call.arguments) // WAVE_ARGUMENTS_PER_KEY
        argument_count = self._argument_count + len(call.arguments)
        if place:
            most = WAVE_READS_MAX if order is _READ and call.keys else WAVE_COMMANDS_MAX
            if order in _RUN_ALONE or key_count > most or argument_count > ARGUMENTS_MAX:
                return False
            if _PUSH in (order, self._first.order) and not _is_like(call, self._first):
                return False
            for name, mode in call.latches.items():
                if name in last_uses:
                    used_in, used_as = last_uses[name]
                    must_wait = order is _PUT or not can_share(mode, used_as)
                    stage = max(stage, used_in + must_wait)
            if stage == WAVE_STAGES_MAX:
                return False
            if stage == len(self.places):
                self.places.append([])
        for name, mode in call.latches.items():
            last_uses[name] = stage, mode
            latches[name] = mode if latches.get(name, mode) == mode else EXCLUSIVE
        self.places[stage].append(place)
        self._key_count, self._argument_count = key_count, argument_count
        if order is not _READ:
            self.first_optional = place + 1
        return True


class Wave:
    """Consecutive commands of one connection, which run in a few stages of concurrent commands."""

    __slots__ = ("_stages", "_waited_ns", "calls", "is_full")

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.is_full = False
        self._waited_ns = 0
        self._stages: _Stages | None = None
        """None until there is a second call."""

    def add(self, call: Call) -> bool:
        """Add a call, unless it must wait for the next wave. Return whether it was added."""
        if calls := self.calls:
            stages = self._stages or _Stages(calls[0])
            if not stages.add(call, len(calls)):
                return False
            self._stages = stages
        calls.append(call)
        self.is_full = call.order in _RUN_ALONE or len(calls) >= WAVE_COMMANDS_MAX
        return True

    def run(
        self, session: Session, *, may_postpone: bool = False, is_latched: bool = False
    ) -> Steps[list[Reply]]:
        """Take the latches, run the calls, and return their replies.

        With `may_postpone`, the last calls may get no reply, and must then run in another wave.
        With `is_latched`, the calls run under the latches that the session holds already.
        """
        stages, count, first = self._stages, len(self.calls), self.calls[0]
        share = None
        if not is_latched:
            held, name = session.latches, first.command.name if first.command else ""
            held.is_alone, held.needs_majority = stages is None, name in _SCRIPTS
            held.began_us = now_us() if name in _RUN_OTHERS else 0
            if (latches := (stages or first).latches) and (
                latches := self._to_take(session, latches)
            ):
                began_ns = monotonic_ns()
                until_us = end_of_wait_us(session)
                if name in COMBINED and not first.observation:
                    share = join_similar(session, name, first.arguments)
                while share is not None and not share.is_first:
                    if (reply := (yield from share.result())) is ALONE:
                        share = None
                    elif isinstance(reply, NotBegun) and may_wait(session, until_us):
                        # Only the leader's wait has ended.
                        share = join_similar(session, name, first.arguments)
                    else:
                        _note_joined(session, first, began_ns, reply)
                        if session.orphan is not None:
                            yield from hand_over(session, reply)
                        return [reply]
                try:
                    reads = stages is not None or first.order is not _PUT
                    wanted = {session.keyspace: latches}
                    yield from take_latches(session, wanted, compares=reads, until_us=until_us)
                except CommandError as error:
                    self.calls = [_refused(session, call, error, began_ns) for call in self.calls]
                self._waited_ns = monotonic_ns() - began_ns
        first_optional = stages.first_optional if stages and may_postpone else count
        memory = ReplyMemory(session.host, count, self._is_read, first_optional)
        outer, session.reply_memory = session.reply_memory, memory
        try:
            if share is not None:
                run = partial(self._run_with, session)
                yield from share.lead(partial(run_combined, session, run))
                reply = yield from share.result()
                assert reply is not ALONE
                replies = [reply]
            elif stages is None:
                replies = [(yield from self._run_one(session, self.calls[0]))]
            else:
                replies = yield from self._run_several(session, stages, memory)
            for call in self.calls[: len(replies)]:  # Events keep the order of their commands.
                if call.observation is not None:
                    yield from call.observation.publish()
        finally:
            memory.release()
            session.reply_memory = outer
        if session.orphan is not None and not is_latched:
            yield from hand_over(session, replies[0])
        if session.latches.holds and not is_latched:
            release_latches(session)
        return replies

    def _run_several(
        self, session: Session, stages: _Stages, memory: ReplyMemory
    ) -> Steps[list[Reply]]:
        if self.calls[0].order is _PUSH:
            return (yield from _run_joined(session, self.calls, self._run_one))
        by_place: dict[int, Reply] = {}
        for stage in stages.places:
            results = yield from self._run_stage(session, stage, memory)
            by_place.update(zip(stage, results, strict=True))
        return [by_place[place] for place in range(memory.answered)]

    def _run_stage(
        self, session: Session, stage: list[int], memory: ReplyMemory
    ) -> Steps[list[Reply]]:
        commands = [self._run_one(session, self.calls[place], memory) for place in stage]
        return together(commands, lambda at: memory.switch_to(stage[at]))

    def _run_with(self, session: Session, arguments: list[bytes]) -> Steps[Reply]:
        return self._run_one(session, replace(self.calls[0], arguments=arguments))

    def _is_read(self, place: int) -> bool:
        command = self.calls[place].command
        return command is not None and not may_write(command)

    def _to_take(self, session: Session, latches: Modes) -> Modes:
        """Return the latches to take. Even without isolation, the conditional commands of one
        node take turns, because all but one of concurrent compare-and-set attempts would fail.
        """
        keyspace = session.host.node.replica.topology.keyspace(session.keyspace)
        if keyspace is None:
            return {}
        if keyspace.isolate_commands or self.calls[0].order is Order.ALONE:
            return latches
        if session.terms.is_named_pop:  # No conditional write chooses the winner for a counter.
            return latches
        if not keyspace.max_bytes or keyspace.evict is not Evict.LRU:
            return {}
        keys = [key for call in self.calls if not call.is_one_step for key in call.keys]
        return pins_of_keys(keyspace.name, keys) if keys else {}

    def _run_one(
        self, session: Session, call: Call, memory: ReplyMemory | None = None
    ) -> Steps[Reply]:
        steps = _run_call(session, call, self._waited_ns, memory)
        command, begin = call.command, session.host.begin_trace
        if begin is None or command is None or command.availability is Availability.LOCAL:
            return steps
        return with_span(
            steps, begin, command.name, session.keyspace, is_alone=len(self.calls) == 1
        )


def _refused(session: Session, call: Call, error: CommandError, began_ns: int) -> Call:
    """Return a call that only replies with an error, if it needed the latches that were busy."""
    if call.command is None or not call.keys:
        return call
    session.host.stats.note_error(call.command.name, began_ns, error)
    if call.command.name == "WATCH":  # A client that pipelines has already sent its EXEC.
        session.watch = session.watch or Watch()
        session.watch.has_changed = True
    return Call(None, call.arguments, reply=error.with_traceback(None))


def _note_joined(session: Session, call: Call, began_ns: int, reply: Reply) -> None:
    """Count a command that has run as a part of another one."""
    assert call.command is not None
    if isinstance(reply, CommandError):
        session.host.stats.note_error(call.command.name, began_ns, reply)
    else:
        session.host.stats.note(call.command.name, began_ns)


def _is_like(call: Call, other: Call) -> bool:
    return call.command is other.command and call.keys == other.keys


def _run_joined(
    session: Session, calls: list[Call], run: Callable[[Session, Call], Steps[Reply]]
) -> Steps[list[Reply]]:
    """Run consecutive pushes as one, and return the reply that each would have got."""
    first, began_ns = calls[0], monotonic_ns()
    assert first.command is not None
    items = [item for call in calls for item in call.arguments[2:]]
    reply = yield from run(session, replace(first, arguments=first.arguments[:2] + items))
    replies: list[Reply] = []
    if isinstance(reply, CommandError) and reply.code == "ERR":
        for call in calls:  # Nothing was written, and the error may concern only one of them.
            replies.append((yield from run(session, call)))  # noqa: PERF401 (it yields)
        return replies
    for call in calls[1:]:
        if call.observation is not None and first.observation is not None:
            call.observation.events = first.observation.events
        _note_joined(session, call, began_ns, reply)
    if not isinstance(reply, int):
        return [reply] * len(calls)
    sizes = [len(call.arguments) - 2 for call in calls]
    replies += accumulate(sizes, initial=max(0, reply - len(items)))
    return replies[1:]


def prepare(session: Session, arguments: list[bytes]) -> Call:
    """Return the call for a command, after all commands of `Order.ALONE` before it have ended.

    After MULTI, this queues the command.
    """
    transaction, name = session.transaction, UNKNOWN
    try:
        command = find_command(arguments)
        name = session.last_command = command.name
        if len(arguments) > ARGUMENTS_MAX:
            raise _too_many("command", ARGUMENTS_MAX, "arguments")
        if len(arguments) > NAMED_KEYS_MAX and len(command.keys.of(arguments)) > NAMED_KEYS_MAX:
            raise _too_many("command", NAMED_KEYS_MAX, "keys")
        if transaction is not None and Allowed.IN_MULTI not in command.allowed:
            _queue(session, transaction, command, arguments)
            return Call(None, arguments, reply=QUEUED)
        require_rights(session, command, arguments)
        if session.is_subscribed and session.protocol == 2:
            _require_allowed_while_subscribed(command)
    except CommandError as error:
        session.host.stats.note_rejection(name, error)
        note_denial(session, session.last_command, error)
        if transaction is not None:
            transaction.has_error = True
        if arguments[0][:_NAME_BYTES_MAX].upper() == b"EXEC":
            session.transaction = None
            session.end_watch()
            why = f"Transaction discarded because of: {str(error).removeprefix('ERR ')}"
            return Call(None, arguments, reply=CommandError(why, "EXECABORT"))
        return Call(None, arguments, reply=error.with_traceback(None))
    order = command.order(arguments) if callable(command.order) else command.order
    keys = selected_keys(session, command, arguments)
    has_notifications = session.host.node.replica.topology.has_notifications
    if observation := observe(session, command, arguments) if has_notifications else None:
        order = order_of_observed(command, order, observation)
    latches = modes_of_call(session, command, order, arguments, keys)
    is_one_step = (order is _PUT or name == "GET") if keys else name not in _RUN_OTHERS
    return Call(command, arguments, order, keys, latches, None, observation, is_one_step)


def waves_of(session: Session, commands: Iterable[list[bytes]]) -> Iterator[Wave]:
    """Divide commands into waves. Run each wave to its end before asking for the next one."""
    wave = Wave()
    for arguments in commands:
        call = prepare(session, arguments)
        if not wave.add(call):
            yield wave
            wave = Wave()
            wave.add(call)
        if wave.is_full:
            yield wave
            wave = Wave()
    if wave.calls:
        yield wave


def run_alone(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Check and run a command on behalf of another one. Return its reply, which may be an error."""
    call = prepare(session, arguments)
    reply = yield from _run_call(session, call)
    if call.observation is not None:
        yield from call.observation.publish()
    return reply


def _run_call(
    session: Session, call: Call, waited_ns: int = 0, memory: ReplyMemory | None = None
) -> Steps[Reply]:
    command = call.command
    if command is None:
        return call.reply
    handler = command.handler if call.observation is None else call.observation.handler
    stats, began_ns = session.host.stats, monotonic_ns() - waited_ns - session.blocked_ns
    try:
        reply: Any
        if call.is_one_step or session.whole is not None:
            if session.follow_ups and session.whole is not None:
                session.start_overdue_follow_ups()
            try:
                reply = handler(session, call.arguments)
                if type(reply) is GeneratorType:
                    is_get = session.whole is None and call.order is _READ
                    reply = yield from with_matches(session, reply) if is_get else reply
            except WrongType:
                reply = yield from _run_again(session, call, handler)
        else:
            reply = yield from with_matches(session, _begin_whole(session, call, handler))
        if memory is not None and call.order is _READ:
            memory.hold(size_of_reply(reply))  # The reply waits for the rest of its wave.
    except Postponed:
        return None
    except StartAgain:  # The transaction or the script around this command does.
        raise
    except CommandError as error:
        took_us = stats.note_error(command.name, began_ns + session.blocked_ns, error)
        if took_us >= SLOW_US:
            _note_slow(session, command, call, took_us)
        note_denial(session, command.name, error)
        if session.watch is not None and isinstance(error, WrongType):
            _note_watched(session, call, error)
        return error.with_traceback(None)
    except Exception as bug:  # noqa: BLE001 (passed on: it is logged as an alarm)
        session.host.on_bug(command.name, bug)
        text = "internal error in the node; see its log"
        failure = CommandError(text, "UNCERTAIN", ErrorCode.INTERNAL)
        stats.note_error(command.name, began_ns + session.blocked_ns, failure)
        return failure
    if (took_us := stats.note(command.name, began_ns + session.blocked_ns)) >= SLOW_US:
        _note_slow(session, command, call, took_us)
    if command.name in LOOKUPS:
        stats.note_lookup(command.name, len(call.keys), reply)
    if session.watch is not None:
        _note_watched(session, call, reply)
    result: Reply = reply
    return result


def _shares_key_with_writers(call: Call) -> bool:
    """Return whether other commands may write a command's typed key meanwhile.

    Such a command takes its time and its timestamp together, and writes all members with those.
    """
    is_shared = call.order in (_PUSH, Order.POP, _MEMBERS)
    return is_shared and next(iter(call.latches.values()), EXCLUSIVE) != EXCLUSIVE


def _begin_whole(session: Session, call: Call, handler: Handler) -> Steps[Reply]:
    assert call.command is not None
    queued = session.transaction  # Only EXEC and its like run after MULTI.
    moment = new_moment(
        session.host,
        stops_time=not _shares_key_with_writers(call),
        accepts_loss=call.command.roles == WRITES if queued is None else not queued.may_read,
    )
    return as_whole(session, moment, _run_whole(session, call, handler))


def _run_whole(session: Session, call: Call, handler: Handler) -> Steps[Reply]:
    whole, command = session.whole, call.command
    assert command is not None
    attempt = partial(_run_handler, session, call, handler)
    try:
        admit_command(session, command, call.arguments)
        if Role.WRITE not in command.roles or command.name in _RUN_OTHERS:
            return (yield from attempt())  # A transaction or a script has its own buffer.
        new_buffer = partial(
            WriteBuffer,
            session,
            is_run=command.is_run_if is not None and command.is_run_if(call.arguments),
            uses_reads=len(call.keys) > 1 and Role.READ in command.roles,
        )
        return (yield from buffered(new_buffer, attempt))
    finally:
        release(session.host, whole)


def _run_handler(session: Session, call: Call, handler: Handler) -> Steps[Reply]:
    try:
        reply: Any = handler(session, call.arguments)
        result: Reply = (yield from reply) if type(reply) is GeneratorType else reply
    except WrongType:
        result = yield from _run_again(session, call, handler)
    return result


def _run_again(session: Session, call: Call, handler: Handler) -> Steps[Reply]:
    """Repeat a command that has met another type, because a key without members has none.

    A command that shares the latch may have retired the key first, so the second attempt does not
    depend on what the first one finds.
    """
    for key in dict.fromkeys(call.keys):
        yield from retire_if_empty(session, key)
    reply: Any = handler(session, call.arguments)
    result: Reply = (yield from reply) if type(reply) is GeneratorType else reply
    return result


def _note_slow(session: Session, command: Command, call: Call, took_us: int) -> None:
    client = session.client.address, session.name
    session.host.slow_log.add(command.name, call.keys, len(call.arguments), took_us, client)


def _note_watched(session: Session, call: Call, reply: Reply) -> None:
    assert session.watch is not None and call.command is not None
    name, is_read = call.command.name, call.command.roles == READS
    session.watch.note(session.keyspace, name, call.arguments, call.keys, reply, is_read=is_read)


def find_command(arguments: list[bytes]) -> Command:
    """Return the command that the arguments name, and check their number."""
    name = arguments[0][:_NAME_BYTES_MAX].upper()
    command = COMMANDS.get(name)
    if len(arguments) > 1 and name in SUBCOMMANDS:
        second = arguments[1][:_NAME_BYTES_MAX].upper()
        if (command := SUBCOMMANDS[name].get(second)) is None:
            why = (
                reason_for(name + b"|" + second) or f"kvnode has no such {name.decode()} subcommand"
            )
            raise CommandError(f"unknown subcommand '{printable(arguments[1], QUOTED)}': {why}")
    if command is None:
        if name in SUBCOMMANDS:
            raise WrongArity(name.decode())
        why = reason_for(name) or "kvnode has no such command"
        raise CommandError(f"unknown command '{printable(arguments[0], QUOTED)}': {why}")
    if len(arguments) != command.arity and not len(arguments) >= -command.arity > 0:
        raise WrongArity(command.name)
    return command


def _require_allowed_while_subscribed(command: Command) -> None:
    """Refuse a command whose reply a RESP 2 client could not distinguish from a message."""
    if Allowed.WHILE_SUBSCRIBED not in command.allowed:
        raise CommandError(
            f"Can't execute '{command.name.lower().replace(' ', '|')}': only (P|S)SUBSCRIBE / "
            "(P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
        )


def _too_many(whole: str, most: int, parts: str) -> CommandError:
    return CommandError(f"a {whole} can have at most {most:,} {parts}: divide it into several")


def _queue(
    session: Session, transaction: Transaction, command: Command, arguments: list[bytes]
) -> None:
    """Check a command in the keyspace in which it will run, and add it to the transaction."""
    if transaction.keyspace != session.keyspace:
        session = replace(session, keyspace=transaction.keyspace)
    require_rights(session, command, arguments, in_advance=True)
    max_bytes = session.host.limits.client_bytes
    size = sum(map(len, arguments)) + ARGUMENT_COST * len(arguments)
    if transaction.size + size > max_bytes:
        raise CommandError(f"the commands of a transaction must be at most {max_bytes:,} bytes")
    added = set(command.keys.of(arguments)) - transaction.keys
    if len(transaction.keys) + len(added) > NAMED_KEYS_MAX:
        raise _too_many("transaction", NAMED_KEYS_MAX, "different keys")
    transaction.keys |= added
    transaction.may_write |= may_write(command)
    transaction.may_read |= bool(command.roles) and command.roles != WRITES
    transaction.size += size
    transaction.commands.append(arguments)
    transaction.keyspace = keyspace_after(session, command, arguments)
