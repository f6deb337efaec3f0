"""Checks and runs one request of the gRPC call `KV.Commands`: a pipeline of data commands.

A request has a session of its own, so it leaves no state behind.

Invariants:
- If a request is refused as a whole, none of its commands has run, unless it was cancelled.
- An item that is popped from a list is given back unless its reply is written to the stream.
  The claims of a pop or a move with a call id stay, until a request to any node ends them.
- Every command of an accepted request gets a reply. An error other than UNCERTAIN means that the
  command has changed nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvnode.core.messages.events import ErrorCode
from kvnode.core.ring.rights import Role
from kvnode.core.typed_keys import KeyType
from kvnode.core.versions.hlc import Timestamp
from kvnode.redis.commands import pubsub, scans, transactions
from kvnode.redis.execution.dispatch import Call, waves_of
from kvnode.redis.execution.resends import may_write
from kvnode.redis.execution.rights import require_role
from kvnode.redis.execution.table import COMMANDS, NO_KEYS, READS, SUBCOMMANDS, Command
from kvnode.redis.procedures.driver import Run
from kvnode.redis.procedures.steps import Steps, wait
from kvnode.redis.protocol.parser import ARGUMENT_COST
from kvnode.redis.protocol.replies import QUOTED, CommandError, NullArray, Reply
from kvnode.redis.server.grpc_terms import fill_claims
from kvnode.redis.server.reply_trees import DEPTH_MAX, TooDeep, fill
from kvnode.redis.state.session import NoConnection, Session
from kvnode.redis.state.terms import Allowance, HeldClaims
from kvnode.redis.typed.keys import TypedKey
from kvnode.redis.typed.lists import takers
from kvnode.redis.values.attempts import end_writes, under_terms
from kvnode.runtime.clients.validation import EXPIRED, InvalidOperation
from kvnode.runtime.clock import now_us
from kvproto import kv_pb2
from kvproto.formats.commands import COMMANDS_MAX, REPLIES_BYTES_MAX
from kvproto.policy.command_retries import may_block
from kvproto.text.formatting import printable

_SMALL_REPLY_BYTES = 256
"""A reply of up to this size is sent even if the memory for replies is used up."""
_STATEFUL: Final = (pubsub.__name__, transactions.__name__)


def is_data_command(command: Command) -> bool:
    """Return whether a command works on keys, and needs no state of a connection."""
    module = command.handler.__module__
    return module == scans.__name__ or (command.keys != NO_KEYS and module not in _STATEFUL)


def size_of(message: kv_pb2.CommandsRequest, encoded_bytes: int) -> int:
    """Return the memory that a request holds while it runs, or raise InvalidOperation."""
    if (count := len(message.commands)) > COMMANDS_MAX:
        text = f"a request must have at most {COMMANDS_MAX:,} commands, got {count:,}"
        raise InvalidOperation(text)
    return encoded_bytes + ARGUMENT_COST * sum(len(each.arguments) for each in message.commands)


def commands_of(message: kv_pb2.CommandsRequest) -> list[list[bytes]]:
    """Return a request's commands. Raise InvalidOperation if one is not a data command."""
    commands = [each.arguments[:] for each in message.commands]
    for place, arguments in enumerate(commands):
        if not arguments:
            raise InvalidOperation("a command must have a name")
        name = arguments[0].upper()
        command = COMMANDS.get(name)
        if len(arguments) > 1 and name in SUBCOMMANDS:
            command = SUBCOMMANDS[name].get(arguments[1].upper())
        # Dispatch explains why an unknown command is not served.
        if command is not None and not is_data_command(command):
            raise InvalidOperation(
                f"{command.name} is not a data command, so it needs a Redis connection"
            )
        # An item that an earlier command has popped would be offered again during a long wait.
        if command is not None and place and may_block(arguments):
            raise InvalidOperation(f"{command.name} blocks, so it must be the first of its request")
    return commands


class RunningRequest(NoConnection):
    """A request that has been accepted. It is the `Client` of its session.

    Args:
        wire_id: The id that the caller has given it.
        address: The caller's network address.
        on_hold: Counts the memory that a command of this request holds.
        reserve: Takes memory for a reply, and returns whether there was enough.
    """

    session: Session
    reports_replies = True

    def __init__(
        self,
        wire_id: int,
        address: str,
        *,
        on_hold: Callable[[int], None],
        reserve: Callable[[int], bool],
    ) -> None:
        self.address = address
        self.response = kv_pb2.CommandsResponse(id=wire_id)
        self.reserved_bytes = 0
        """The memory that `reserve` has granted for the replies."""
        self.has_gone = False
        """Whether the caller has cancelled the request, or has disconnected."""
        self.driven: Run | None = None
        self._has_lost_reply = self._was_paused = False
        self._on_hold, self._reserve = on_hold, reserve
        self._held_bytes = 0
        self._why_sent_away = ""

    def hold(self, size: int) -> None:
        """Count `size` bytes towards the limits on memory, until the running command ends."""
        change, self._held_bytes = size - self._held_bytes, size
        if change:
            self._on_hold(change)

    def close(self) -> None:
        """Begin no further command, and end the one that is blocked."""
        self.is_closing = True
        self.session.interrupt()

    def abandon(self) -> None:
        """End the request as soon as possible, because nobody waits for its replies."""
        self.has_gone = True
        if (attempt := self.session.terms.attempt) is not None:
            attempt.allowance = Allowance(attempt.allowance.until)
        if self._was_paused:
            self._end_writes()
        self.close()

    def on_resumed(self) -> None:
        """Write nothing more if the caller has given up during a pause, or turns out to have."""
        self._was_paused = True
        if self.has_gone or now_us() >= self.deadline_us:
            self._end_writes()

    def _end_writes(self) -> None:
        if self.driven is not None and self.session.terms.attempt is None:  # An attempt has an end.
            end_writes(self.session, self.driven)

    def leave_in_doubt(self) -> None:
        """Keep the popped items claimed, because the caller may or may not get the response.

        `pop_in_doubt` then applies. The response to an abandoned request has no items.
        """
        if not self.has_gone:
            self.session.follow_ups.clear()

    def send_away(self, why: str) -> None:
        """End the request as soon as possible, so that its caller tries another node."""
        self._why_sent_away = why
        self.close()

    def end_claims(self, claims: HeldClaims, *, is_confirmed: bool) -> Steps[None]:
        """Remove a pop's claims or give its items back, and complete `response`."""
        session, end = self.session, takers.release if is_confirmed else takers.give_back
        try:
            if session.host.gate is not None:
                require_role(session.user(), Role.WRITE, session.keyspace, claims.key)
            TypedKey(session, claims.key, KeyType.LIST)  # This checks the key's name.
            yield from end(session.host, session.keyspace, *claims)
        except CommandError as error:
            fill(self.response.replies.add(), error)

    def run(self, commands: list[list[bytes]], after: int = 0) -> Steps[None]:
        """Run the commands with timestamps above `after`, and complete `response`."""
        session, replies = self.session, self.response.replies
        host, name = session.host, session.keyspace
        if commands and host.node.topology.keyspace(name) is None:  # noqa: SIM102
            if not (yield from wait(host.keyspaces.exists(name))):
                text = f"unknown keyspace {printable(name.encode(), QUOTED)!r}"
                self._refuse(kv_pb2.UNKNOWN_KEYSPACE, kv_pb2.NOT_APPLIED, text)
                return
        for wave in waves_of(session, commands):
            if self.is_closing:
                break
            earlier = len(session.follow_ups)
            host.totals.commands += len(wave.calls)
            if after and any(map(_writes, wave.calls)):  # A reader must not move the clock.
                host.clock.observe(Timestamp(after), host.wall_ms())
            results = yield from under_terms(session, wave.run(session))
            self.hold(0)
            for call, reply in zip(wave.calls, results, strict=True):
                self._add(call, self._unless_incomplete(call, reply))
            if self._has_lost_reply:
                self._has_lost_reply = False  # An error has replaced the reply of a pop.
                session.abandon_follow_ups(earlier)
        # The caller of a cancelled pop of a member needs the reply, to give the member back.
        if self.has_gone and (session.terms.identified is None or session.follow_ups):
            self._refuse(kv_pb2.UNCERTAIN, kv_pb2.UNCERTAIN_OUTCOME, "the request was cancelled")
            return
        while len(replies) < len(commands):
            fill(replies.add(), self._not_run())
        if session.terms.rest is not None:
            self.response.rest.extend(session.terms.rest.arguments)
        if (attempt := session.terms.attempt) is not None:
            self.response.replaced_digest = attempt.replaced or 0
            self.response.expires_ms = attempt.expires_ms
            if attempt.placement is not None and attempt.placement.is_final:
                self.response.position = attempt.placement.position
            if attempt.replaced_value is not None:
                self.response.replaced_value = attempt.replaced_value
            if attempt.claims is not None and session.follow_ups:
                fill_claims(self.response.claims, attempt.claims)

    def _unless_incomplete(self, call: Call, reply: Reply) -> Reply:
        """Have a command repeated that has succeeded, but whose last writes came too late."""
        attempt = self.session.terms.attempt
        if attempt is None or not attempt.has_expired or attempt.claims is not None:
            return reply
        is_final = isinstance(reply, CommandError) or not _writes(call)
        return reply if is_final else CommandError(EXPIRED, "UNCERTAIN")

    def _refuse(
        self, code: kv_pb2.ErrorCode.ValueType, outcome: kv_pb2.Outcome.ValueType, text: str
    ) -> None:
        failure = kv_pb2.Failure(code=code, outcome=outcome, message=text)
        self.response = kv_pb2.CommandsResponse(id=self.response.id, failure=failure)

    def _not_run(self) -> CommandError:
        if self._why_sent_away:
            return CommandError(self._why_sent_away, "TRYAGAIN", ErrorCode.UNAVAILABLE)
        text = "the request timed out before this command began"
        return CommandError(text, "TRYAGAIN", ErrorCode.TIMEOUT)

    def _add(self, call: Call, reply: Reply) -> None:
        if self._why_sent_away and _has_waited_in_vain(call, reply):
            reply = self._not_run()  # A null would mean that the command's timeout has passed.
        # An own message for each reply, because a message never frees the memory of a field.
        node = kv_pb2.CommandReply()
        error: CommandError | None
        try:
            fill(node, reply)
        except TooDeep:
            error = self._lost(call, f"a reply must be nested at most {DEPTH_MAX} levels deep")
        except Exception as bug:  # noqa: BLE001 (passed on: it is logged as an alarm)
            self.session.host.on_bug(call.command.name if call.command else "", bug)
            error = self._lost(call, "the node could not encode the reply; see its log")
        else:
            error = self._count(call, node.ByteSize())
        if error is None:
            self.response.replies.append(node)
        else:
            fill(self.response.replies.add(), error)

    def _count(self, call: Call, size: int) -> CommandError | None:
        """Take memory for a reply. Return the error that replaces it if there is too little."""
        if size <= _SMALL_REPLY_BYTES:
            return None
        if self.reserved_bytes + size > REPLIES_BYTES_MAX:
            text = f"the replies to one request must be at most {REPLIES_BYTES_MAX:,} bytes"
            return self._lost(call, text)
        if not self._reserve(size):
            return self._lost(call, "node overloaded: unread replies fill its memory", "TRYAGAIN")
        self.reserved_bytes += size
        return None

    def _lost(self, call: Call, why: str, code: str = "ERR") -> CommandError:
        if call.command is None or call.command.roles == READS or not call.keys:
            return CommandError(why, code)
        self._has_lost_reply = True
        return CommandError(f"the command ran, but {why}", "UNCERTAIN")


def _writes(call: Call) -> bool:
    return call.command is not None and may_write(call.command)


def _has_waited_in_vain(call: Call, reply: Reply) -> bool:
    """Return whether a blocking command has ended without a result."""
    is_blocking = call.command is not None and may_block(call.arguments)
    return is_blocking and (reply is None or isinstance(reply, NullArray))
