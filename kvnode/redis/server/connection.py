"""One Redis connection: reads commands, runs them one wave at a time, and writes the replies.

Invariants:
- Replies are written in the order of their commands.
- A failed command does not close the connection, because some clients repeat a command if it
  closes. Only malformed input, a limit on memory, or the state of the node or the user does.
- A client that does not read its replies gets no further commands run. Its input is still read, up
  to `client_bytes`, because many clients write a whole pipeline before they read any reply.
- A blocked command ends without a reply as soon as its client stops sending, or its connection is
  to be closed. Any other slow command keeps its client waiting (kvnode.redis.server.keepalive).
- A client has *given up* if it stops sending while it waits for a reply, or during a stall of the
  process. None of its commands then begins, because it may have repeated them elsewhere and made
  further changes, and a running one stores nothing unless it has begun to. They get errors, in case
  the client has closed only its sending half.
- The commands of a client that only sends and leaves still run, even after its connection has
  broken. Until they end, the session stays open, so that every limit and reason to close applies.
- A connection returns to the event loop after a few milliseconds, however much input it has.
"""

from __future__ import annotations

import asyncio
import logging
import math
import re
from collections.abc import Callable
from operator import attrgetter
from time import monotonic
from typing import NamedTuple, cast

from kvnode.redis.execution.dispatch import QUEUED, WAVE_COMMANDS_MAX, Call, Wave, prepare
from kvnode.redis.execution.resends import ResendGuard
from kvnode.redis.execution.takeovers import take_over, work_of
from kvnode.redis.procedures.driver import Driver, Run
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.parser import CommandParser, HttpRequest, ProtocolError
from kvnode.redis.protocol.replies import CommandError, Reply, encode, error_line
from kvnode.redis.server.keepalive import KeepAlive
from kvnode.redis.server.receipts import Receipts
from kvnode.redis.state.logins import NOBODY
from kvnode.redis.state.orphans import Orphan, Work
from kvnode.redis.state.session import Session
from kvnode.redis.values.attempts import end_writes
from kvnode.runtime.access.unauthenticated import CONNECTION_BYTES_MAX, Ticket
from kvnode.runtime.clients.requests import Caller
from kvnode.runtime.memory_budget import PartialMessages, UnreadOutput
from kvnode.runtime.rejections import http_error
from kvnode.runtime.sockets import has_failed, has_input, has_stopped_sending, remaining_input
from kvnode.runtime.watchdog import BACKLOG_S, CheckPause
from kvproto.transport.tls_transport import TlsTransport

log = logging.getLogger(__name__)

READ_AHEAD_BYTES = 1 << 20
"""Reading pauses while this many bytes of commands wait for earlier commands to end.

After a second the limit is `client_bytes`, because the client's write could time out.
"""
UNREAD_BYTES_MAX = 2 << 20
"""No command begins while more than this many bytes of replies wait for the client."""
WAVE_BYTES = 4 << 20
"""A wave ends at this size of its commands, and at this expected size of its replies."""
STALL_S = 10.0
"""How long the node waits for a client that is closing, or that only writes and never reads."""
_FIRST_WAVE_COMMANDS = 32
"""The size limit of a connection's first wave, when nothing is known about its replies."""
_SLICE_BYTES = 16 << 10
"""The input is parsed in pieces of this size, so that parsing can be interrupted."""
_TURN_S = 0.003
_TURN_WORK = 64
"""A connection does at least this much per pass of the event loop. A command is one unit of work,
and so are `_WORK_BYTES` of input or output.
"""
_WORK_BYTES = 512
_FULL_BYTES, _REST_S = 32 << 10, 0.1
"""If this much input has waited through a stall, the end of the connection may still be behind it
on the client's machine. The node then reads for this long before it runs a command.
"""
_WAITS_S = 0.05
"""A client that is still connected this long after a wave has begun is waiting for its replies."""
_LONG_TRANSACTION = 100
"""If a transaction has this many commands, its replies are held for `_WAITS_S` when its input ends.

The gap is probably only the network's, and its EXEC will need those replies.
"""
_GIVEN_UP = "the connection was closed while the command was delayed, and nothing was changed"
_FINAL_BLOCKING_POPS = frozenset(("BZPOPMIN", "BZPOPMAX", "BZMPOP"))
_FINAL_POPS = _FINAL_BLOCKING_POPS | {"SPOP", "ZPOPMIN", "ZPOPMAX", "ZMPOP"}
"""The pops that cannot return an item whose reply is lost. Each is alone in its wave."""
_COMMAND_OF = attrgetter("command")
_FIRST_BYTE = re.compile(rb"[\s!-~]")


class Shared(NamedTuple):
    """What all Redis connections of a node have in common.

    Attributes:
        driver: Runs the commands.
        partial_messages: Limits the input and the transactions of authenticated connections.
        unread_output: Limits their unread replies.
        check_pause: Calls `on_stalled` of each connection if the process has just stalled.
        web_port: The node's HTTP port, for the error that an HTTP request gets.
    """

    driver: Driver
    partial_messages: PartialMessages
    unread_output: UnreadOutput
    check_pause: CheckPause
    web_port: int


class RedisConnection(asyncio.Protocol):
    """The protocol of a connection that the listener has recognized as Redis.

    Args:
        transport: The connection, whose protocol this object becomes.
        open_session: Returns the session for this connection.
        shared: The node's driver and budgets.
        ticket: Counts the connection towards the limits on unauthenticated callers.
        on_closed: Called once the connection has ended, and no further command begins.
    """

    reports_replies = True
    fails_over = False
    deadline_us = math.inf

    def __init__(
        self,
        transport: asyncio.Transport,
        open_session: Callable[[RedisConnection], Session],
        shared: Shared,
        ticket: Ticket,
        on_closed: Callable[[RedisConnection], None],
    ) -> None:
        self._transport, self._shared = transport, shared
        self._ticket, self._on_closed = ticket, on_closed
        self._loop = asyncio.get_running_loop()
        self.address = _address(transport, "peername")
        self.local_address = _address(transport, "sockname")
        self.opened_at = self.active_at = self._received_at = monotonic()
        self._backlog = bytearray()
        """The input that the parser has not been given yet."""
        self._parser = CommandParser()
        self._waiting: list[Call] = []
        """The commands that did not fit into an earlier wave, or that it has postponed."""
        self._running: list[Call] = []
        self._wave_run: Run | None = None
        self._work_in_progress: Work | None = None
        """What the running wave does, if it is one command that a client may repeat."""
        self._resends = ResendGuard()
        self._keep_alive = KeepAlive(self._keep_waiting)
        self._error: ProtocolError | None = None
        self._out: list[bytes] = []
        self._out_bytes = 0
        self._wave_commands = _FIRST_WAVE_COMMANDS
        self._wave_bytes = self._held_bytes = self._counted_bytes = self._work = 0
        self._is_running = self._is_advancing = self._is_scheduled = False
        self._is_write_paused = self._is_read_paused = self.has_eof = False
        self.is_closing = False
        """Whether no further command begins."""
        self._is_finished = False
        """Whether nothing more is written."""
        self._outlives_transport = False
        """Whether the connection has broken, and the session stays open for its remaining input."""
        self._has_dropped_input = self._has_hung_up = self._has_ended = False
        self._is_overdue = shared.check_pause() < BACKLOG_S
        """Whether the input has been delayed, so that a client which leaves has given up."""
        self._is_waiting = False
        """Whether the client has stayed connected for `_WAITS_S` since `active_at`."""
        self._has_stayed = False
        """Whether it has done so since `_received_at`, which may be many short waves ago."""
        self._wait_timer: asyncio.TimerHandle | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.session = open_session(self)
        self._receipts = Receipts(transport, self.session, self._advance)

    def start(self, first: bytes) -> None:
        """Begin to serve the connection. `first` holds the bytes that were already read from it."""
        self._transport.set_protocol(self)
        self._ticket.close = self._on_unauthenticated_limit
        session = self.session
        if session.is_authenticated:
            self._ticket.release()
        elif session.login is not None and session.login.has_certificate:
            self._is_running = True
            self._shared.driver.run(session.login.with_certificate(), NOBODY, self._on_holder)
        if first and not _FIRST_BYTE.match(first):
            # The parser would wait for the end of the line, which may never come.
            self._error = ProtocolError("this port serves gRPC and the Redis protocol")
        self.data_received(first)

    def reject(self, error: bytes) -> None:
        """Instead of serving the connection, send it an encoded error and close it."""
        self._transport.set_protocol(self)
        self._ticket.close = lambda _: self.abort()
        self.session.become(NOBODY)
        self.push(error)
        self._has_dropped_input = True
        self.close()

    # ---- called by the transport ---------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        """Buffer input, and run the commands that are complete."""
        if self.is_closing:
            self._has_dropped_input = True
            return
        self._backlog += data
        self._received_at, self._has_stayed = monotonic(), False
        self._shared.check_pause()
        if self._is_overdue and len(self._backlog) >= _FULL_BYTES:
            self._schedule(_REST_S)
        self._advance()

    def eof_received(self) -> bool:
        """Keep the connection open until the commands that have arrived are answered."""
        self.has_eof = True
        self._is_overdue |= self._is_waiting
        self._leave_orphan()
        self.session.interrupt()
        self._advance()
        return not self._is_finished

    def pause_writing(self) -> None:
        """Note that `resume_writing` will report when the client has read its replies."""
        self._is_write_paused = True

    def resume_writing(self) -> None:
        """Continue with the next commands."""
        self._is_write_paused = False
        self._shared.unread_output.forget(self)
        self._schedule()

    def connection_lost(self, exc: Exception | None) -> None:
        """Go on without replies if the client has only sent and left. Otherwise drop its input."""
        self._is_overdue |= self._has_stayed
        self._leave_orphan()
        self._receipts.on_connection_lost()
        self._shared.unread_output.forget(self)
        if self.is_closing or self._is_overdue or not self._ticket.is_released:
            self._end_session()
            return
        self._outlives_transport, self.has_eof, self._is_write_paused = True, True, False
        self._schedule()
        self._read_remaining_input()
        if self._waiting or self.input_bytes:
            self.session.interrupt()
        else:
            self._end_session()

    # ---- called by commands and by the node ----------------------------------------------

    @property
    def has_gone(self) -> bool:
        """Whether the client has stopped sending, or has disconnected."""
        return self.has_eof or self._is_finished

    @property
    def has_given_up(self) -> bool:
        """Whether the client has gone because its commands were delayed."""
        return self._is_overdue and self._has_stopped_sending()

    @property
    def input_bytes(self) -> int:
        """The memory held by input that has not become a command yet."""
        return len(self._backlog) + self._parser.buffered_bytes

    @property
    def unsent_bytes(self) -> int:
        """The number of bytes that wait for the client to read them."""
        return self._transport.get_write_buffer_size()

    def push(self, data: bytes) -> None:
        """Send an encoded message that is not the reply to a command."""
        self._out += self._keep_alive.release(), data
        self._flush()

    def hold(self, size: int) -> None:
        """Count `size` bytes towards the limits on memory, until the running command ends."""
        self._held_bytes = size
        self._count_memory(is_new=False)

    def close(self) -> None:
        """Close the connection once the commands that are running have been answered."""
        self.is_closing = True
        self.session.interrupt()
        self._advance()

    def close_if_paused(self, pause_s: float) -> None:
        """Close the connection if its client is blocked, or has needed nothing for `pause_s`."""
        session = self.session
        is_blocked = session.waiter is not None and session.waiter.is_blocked
        is_in_use = self._is_running or self.input_bytes or session.watch or session.transaction
        has_paused = not is_in_use and monotonic() - self.active_at >= pause_s
        if is_blocked or (has_paused and not has_input(self._transport)):
            self.close()

    def on_stalled(self) -> None:
        """Keep the commands from writing if the client has given up during a stall."""
        has_left = self._has_stopped_sending()
        self._is_overdue = has_left or bool(self.input_bytes) or has_input(self._transport)
        if has_left and self._wave_run is not None:
            end_writes(self.session, self._wave_run)

    def hang_up(self) -> None:
        """Close the connection once the running command has ended, without sending its reply."""
        self.is_closing = self._has_hung_up = True

    def abort(self) -> None:
        """Close the connection at once, and drop its unsent bytes."""
        self.is_closing = self._is_finished = True
        self._transport.abort()
        if self._outlives_transport:  # No further `connection_lost` follows.
            self._loop.call_soon(self._end_session)

    def evict(self) -> None:
        """Close the connection at once, because the node's clients hold too much memory."""
        if self.session.is_subscribed and self.unsent_bytes:
            self.session.host.broker.disconnect_slow(self.session)
        self._give_up("the clients together exceed clients_bytes")

    # ---- running commands ----------------------------------------------------------------

    def _advance(self) -> None:
        """Start waves until one has to wait, no complete command is left, or the turn is over."""
        if self._is_advancing:  # A wave has ended within `Driver.run`, and the loop below goes on.
            return
        session, is_drained, has_begun = self.session, False, False
        self._is_advancing, self._work, self.active_at = True, 0, monotonic()
        self._is_waiting = False
        try:
            while not (self._is_running or self.is_closing or self._is_scheduled):
                if self._waits_for_reader():
                    break
                if self._work >= _TURN_WORK and self._is_turn_over():
                    self._schedule()
                elif not (self._backlog or self._waiting or self._parser.buffered_bytes):
                    is_drained = True
                    break
                elif (wave := self._next_wave()).calls:
                    self._is_running = has_begun = True
                    self._receipts.on_next_command()
                    session.host.totals.commands += len(wave.calls)
                    self._run(wave)
                elif is_drained := not self._backlog or self._error is not None:
                    break
        finally:
            self._is_advancing = False
        if is_drained:
            self._keep_alive.stop()
        if self._keep_alive.held and not self._may_hold_replies(is_drained):
            self._out.append(self._keep_alive.release())
        if (self._keep_alive.held or not is_drained) and self._wait_timer is None:
            self._wait_timer = self._loop.call_later(_WAITS_S, self._note_waiting)
        # This precedes the replies, because a client may stop sending as soon as it has them.
        if self._is_overdue and is_drained and not self.input_bytes:
            self._is_overdue = has_input(self._transport) or self._has_stopped_sending()
        if self._out:
            self._flush()
        if is_drained and self._error is not None:
            self._report(self._error)
        if is_drained and self.has_eof:
            self.is_closing = True
        if not self.is_closing:
            self._count_memory(is_new=has_begun)
            if self._backlog or self._is_read_paused:
                self._limit_input(is_drained)
        elif not self._is_running:
            self._finish()

    def _run(self, wave: Wave) -> None:
        self._running, first = wave.calls, wave.calls[0].command
        if self.has_given_up:
            self._on_replies([CommandError(_GIVEN_UP, "TRYAGAIN")] * len(wave.calls))
        elif first is not None and first.name in _FINAL_POPS and self._is_broken():
            if first.name in _FINAL_BLOCKING_POPS:  # The later commands may rely on its wait.
                self.hang_up()
            self._on_replies([None])
        else:
            session, arguments = self.session, wave.calls[0].arguments
            work = work_of(session, first, arguments) if len(wave.calls) == 1 else None
            if work is not None and session.host.orphans:
                steps = self._take_over_or_run(wave, work)
            else:
                self._work_in_progress, steps = work, wave.run(session, may_postpone=True)
            run = self._shared.driver.run(steps, session.caller, self._on_replies)
            self._wave_run = run if self._is_running else None

    def _take_over_or_run(self, wave: Wave, work: Work) -> Steps[list[Reply]]:
        if (result := (yield from take_over(self.session, work))) is not None:
            return [result.reply]
        self._work_in_progress = work
        return (yield from wave.run(self.session))

    def _leave_orphan(self) -> None:
        """Let another connection take over a slow command whose client has given up."""
        work, session = self._work_in_progress, self.session
        is_slow = self._keep_alive.has_ticked and session.waiter is None
        if work is not None and self._is_overdue and is_slow:
            self._work_in_progress, session.orphan = None, Orphan(work)
            session.host.orphans.append(session.orphan)

    def _is_broken(self) -> bool:
        return self._transport.is_closing() or has_failed(self._transport)

    def _note_waiting(self) -> None:
        self._wait_timer = None
        if self._is_running or self._is_scheduled or self._waiting or self._backlog:
            self._keep_alive.start()
        elif self._keep_alive.held:
            self._out.append(self._keep_alive.release())
            self._flush()
        if not (self._is_running or self._waiting or self.input_bytes):
            return
        since = self.active_at if self._has_stayed else self._received_at
        if (left_s := since + _WAITS_S - monotonic()) > _WAITS_S / 10:
            self._wait_timer = self._loop.call_later(left_s, self._note_waiting)
        elif self._has_stayed:
            self._is_waiting = self._is_running and not self._has_stopped_sending()
        elif not self._has_stopped_sending():
            self._has_stayed = True
            self._note_waiting()

    def _may_hold_replies(self, is_drained: bool) -> bool:
        """Return whether the client is not waiting for its `QUEUED` replies before it goes on."""
        if self.is_closing or self.has_eof:
            return False
        transaction = self.session.transaction
        is_long = transaction is not None and len(transaction.commands) >= _LONG_TRANSACTION
        return not is_drained or (is_long and self._keep_alive.held > 1)

    def _keep_waiting(self) -> None:
        """Keep a client from timing out, unless it has asked to be blocked."""
        session = self.session
        if self.has_gone or (session.waiter is not None and session.waiter.is_blocked):
            return
        is_subscribing = any(x.command and x.command.group == "pubsub" for x in self._running)
        if not (self.unsent_bytes or is_subscribing):
            self._out.append(self._keep_alive.sign_of_life(session))
            self._flush()
        if not self.is_closing:
            self._limit_input(is_drained=False)

    def _has_stopped_sending(self) -> bool:
        return self.has_gone or has_stopped_sending(self._transport)

    def _is_turn_over(self) -> bool:
        return monotonic() - self.active_at > _TURN_S

    def _waits_for_reader(self) -> bool:
        is_full = self._is_write_paused and self.unsent_bytes > UNREAD_BYTES_MAX
        return is_full or self._receipts.awaits_acknowledgement

    def _schedule(self, delay_s: float = 0) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            if delay_s:
                self._loop.call_later(delay_s, self._continue)
            else:
                self._loop.call_soon(self._continue)

    def _continue(self) -> None:
        self._shared.check_pause()
        self._is_scheduled = False
        self._advance()

    def _next_wave(self) -> Wave:
        wave, session, parser, backlog = Wave(), self.session, self._parser, self._backlog
        calls, size = wave.calls, 0
        while self._waiting:
            if wave.is_full or len(calls) >= self._wave_commands or not wave.add(self._waiting[0]):
                return wave
            del self._waiting[0]
        is_known = session.is_authenticated
        max_bytes = session.host.limits.client_bytes if is_known else CONNECTION_BYTES_MAX
        while not wave.is_full and self._error is None:
            if size >= WAVE_BYTES or len(calls) >= self._wave_commands:
                break
            try:
                arguments = parser.next_command(max_bytes) if parser.buffered_bytes else None
            except ProtocolError as error:
                self._error = error.with_traceback(None)
                break
            if arguments is not None:
                size += parser.command_bytes
                if not wave.add(call := prepare(session, arguments)):
                    self._waiting.append(call)
                    break
            elif not backlog or (self._work >= _TURN_WORK and self._is_turn_over()):
                break
            else:
                parser.feed(piece := backlog[:_SLICE_BYTES])
                del backlog[:_SLICE_BYTES]
                self._work += len(piece) // _WORK_BYTES
        self._wave_bytes = size
        return wave

    def _on_holder(self, caller: Caller) -> None:
        self.session.become(caller)
        self._on_replies([])

    def _on_replies(self, replies: list[Reply]) -> None:
        self._is_running, self._wave_bytes, self._held_bytes = False, 0, 0
        if not self._ticket.is_released and self.session.is_authenticated:
            self._ticket.release()
        calls, self._running, self._wave_run = self._running, [], None
        self._work_in_progress = None
        if postponed := calls[len(replies) :]:
            self._waiting[:0] = postponed
            self.session.host.totals.commands -= len(postponed)
        is_last = not (self._waiting or self._backlog or self._parser.buffered_bytes)
        replies = self._resends.screen(map(_COMMAND_OF, calls), replies, is_last=is_last)
        parts: list[bytes] = []
        protocol, keep_alive = self.session.protocol, self._keep_alive
        if self.session.transaction is not None and all(each is QUEUED for each in replies):
            keep_alive.held += len(replies)
        else:
            parts.append(keep_alive.release())
            for reply in () if self._has_hung_up else replies:
                encode(reply, protocol, parts)
        data = b"".join(parts)
        size, count = len(data), len(replies)
        self._out.append(data)
        self._out_bytes += size
        self._work += count + size // _WORK_BYTES
        # The size of a reply is known only afterwards, so the next wave is sized by this one.
        if size > WAVE_BYTES:
            self._wave_commands = max(1, count * WAVE_BYTES // size)
        elif postponed:
            self._wave_commands = count
        elif count == self._wave_commands and 2 * size <= WAVE_BYTES:
            self._wave_commands = min(2 * count, WAVE_COMMANDS_MAX)
        if self.session.follow_ups:
            self._follow_up()
        elif self._out_bytes > _SLICE_BYTES:
            self._flush()
        self._advance()

    def _follow_up(self) -> None:
        """Write the replies, and start or schedule the work that waits for them."""
        if self._has_hung_up or self._is_finished or self._outlives_transport:
            self.session.on_replied(is_lost=True)
        else:
            self._receipts.send(self._flush)

    def _flush(self) -> None:
        if not self._out:
            return
        data, self._out, self._out_bytes = b"".join(self._out), [], 0
        if not data or self._is_finished or self._transport.is_closing():
            return
        self._transport.write(data)
        if not self._ticket.is_released:
            self._count_memory(is_new=False)
        elif self._transport.get_write_buffer_size():
            self._shared.unread_output.update(self)

    # ---- limits --------------------------------------------------------------------------

    def _count_memory(self, *, is_new: bool) -> None:
        if self._is_finished:
            return
        size = len(self._backlog) + self._parser.buffered_bytes + self._held_bytes
        if self._waiting:  # Only the command that was parsed last can be larger than a wave.
            size += self._parser.command_bytes
        if (watch := self.session.watch) is not None:
            size += watch.size
        if (transaction := self.session.transaction) is not None:
            size, is_new = size + transaction.size, False
        if not self._ticket.is_released:
            if not self._ticket.hold(size + self._wave_bytes + self.unsent_bytes):
                self.is_closing = self._is_finished = True  # The ticket closes the connection.
                self._drop_input()
        elif size or self._counted_bytes:
            self._counted_bytes = size
            self._shared.partial_messages.update(self, size, is_new=is_new)

    def _limit_input(self, is_drained: bool) -> None:
        waiting = len(self._backlog)
        if self._is_finished:
            return
        limits = self.session.host.limits
        if waits_for_reader := self._waits_for_reader():
            most = limits.client_bytes
        elif not self._ticket.is_released:
            most = _SLICE_BYTES
        elif not self._may_read_ahead():
            most = 0
        else:
            is_delayed = self._is_overdue or self._keep_alive.has_ticked
            most = limits.client_bytes if is_delayed else READ_AHEAD_BYTES
        should_pause = not is_drained and waiting > most
        if not (should_pause and waits_for_reader):
            self._set_timer(None)
        elif self._timer is None:
            self._set_timer("it keeps sending commands without reading any reply")
        self._pause_reading(should_pause)

    def _may_read_ahead(self) -> bool:
        """Return whether memory is plentiful. Reading ahead must not get a connection evicted."""
        most = self.session.host.limits.clients_bytes
        return 2 * self._shared.partial_messages.buffered_bytes <= most

    def _pause_reading(self, should_pause: bool) -> None:
        if should_pause != self._is_read_paused and not self._transport.is_closing():
            self._is_read_paused = should_pause
            (self._transport.pause_reading if should_pause else self._transport.resume_reading)()

    def _set_timer(self, reason: str | None) -> None:
        """Abort the connection after STALL_S, and log `reason` if any. None cancels that."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        if reason is not None:
            self._timer = self._loop.call_later(STALL_S, self._give_up, reason)

    def _give_up(self, reason: str) -> None:
        if reason:
            log.warning("redis_client_disconnected from=%s why=%s", self.address, reason)
        self.abort()

    def _on_unauthenticated_limit(self, reason: str) -> None:
        if self.session.login is not None and not self._transport.is_closing():
            self.session.login.note_refusal(reason)
        self.abort()

    # ---- closing -------------------------------------------------------------------------

    def _report(self, error: ProtocolError) -> None:
        is_http = isinstance(error, HttpRequest)
        web_port = self._shared.web_port
        self.push(http_error(web_port) if is_http else error_line(f"Protocol error: {error}"))
        self.is_closing = self._has_dropped_input = True

    def _read_remaining_input(self) -> None:
        """Take the input that the kernel still holds, before the transport closes the socket."""
        transport, most = self._transport, self.session.host.limits.client_bytes
        receiver = transport if isinstance(transport, TlsTransport) else self
        for data in remaining_input(transport):
            if self.is_closing or self.input_bytes > most or not self._may_read_ahead():
                break
            receiver.data_received(data)

    def _end_session(self) -> None:
        if self._has_ended:
            return
        self.is_closing = self._is_finished = self._has_ended = True
        self.session.interrupt()
        self._drop_input()
        self._set_timer(None)
        self._keep_alive.stop()
        self._ticket.release()
        if self.session.login is not None:
            self.session.login.close()
        self._on_closed(self)

    def _drop_input(self) -> None:
        self._backlog, self._parser, self._waiting = bytearray(), CommandParser(), []
        self.session.transaction = None
        self.session.end_watch()
        if self._counted_bytes:
            self._counted_bytes = 0
            self._shared.partial_messages.update(self, 0)

    def _finish(self) -> None:
        """Close the connection in such a way that the client receives all replies.

        Closing a socket whose client is still sending resets it, which discards the replies that
        are on their way. In that case the node only stops writing, and discards further input.
        """
        if self._is_finished:
            return
        if self._outlives_transport:
            self.abort()
            return
        self._receipts.on_closing()
        if self._receipts.awaits_acknowledgement:
            if self._timer is None:
                self._set_timer("")
            return
        self._is_finished = True
        may_send_more = self._has_dropped_input or self.input_bytes or self.unsent_bytes
        self._drop_input()
        self._set_timer("")
        if self.has_eof or not may_send_more or self._transport.is_closing():
            self._transport.close()
            return
        self._pause_reading(False)
        try:
            self._transport.write_eof()
        except OSError:  # The client has reset the connection.
            self._transport.abort()


def _address(transport: asyncio.Transport, end: str) -> str:
    host, port, *_ = cast("tuple[str, int]", transport.get_extra_info(end) or ("", 0))
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
