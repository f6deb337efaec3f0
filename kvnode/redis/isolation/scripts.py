"""Decides how a script is isolated, and runs the commands that it calls.

Invariants:
- Each command is checked as if the script's caller had sent it.
- A script that raises an error commits its earlier writes, as in Redis, unless the error says that
  nothing was applied. It may return an OOM of its own, such as one that it has caught.
- If a script's reply is lost, its pops are undone only if it has written nothing else.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain

from kvnode.core.replica.space import Disk
from kvnode.core.ring.rights import Role
from kvnode.redis.execution.admission import adds_data, admit, admit_one_write, written_keys
from kvnode.redis.execution.dispatch import find_command, run_alone
from kvnode.redis.execution.latch_modes import modes_of_keys
from kvnode.redis.execution.rights import is_permitted, selected_keys
from kvnode.redis.execution.table import NO_KEYS, Command
from kvnode.redis.isolation.runs import require_client, require_complete, run_buffered
from kvnode.redis.isolation.string_runs import (
    NotOneString,
    StringBuffer,
    fits,
    require_several_keys_allowed,
    run_on_string,
)
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.replies import CommandError, Reply, WrongArity
from kvnode.redis.state.session import FollowUp, Session
from kvnode.redis.typed.lists.takers import claim_popped, confirm_popped
from kvnode.redis.values.access import is_usable
from kvnode.redis.values.buffer import NOT_APPLIED, buffer_of
from kvnode.redis.values.latching import (
    take_latches,
)
from kvnode.redis.values.leases import Name

_KEYLESS_WRITES = frozenset({"FLUSHALL", "FLUSHDB", "PUBLISH", "SPUBLISH"})
_KEYLESS_READS = frozenset(
    {"DBSIZE", "ECHO", "INFO", "KEYS", "PING", "RANDOMKEY", "SCAN", "SELECT", "TIME"}
)
_LIST_POPS = frozenset({"BLMPOP", "BLPOP", "BRPOP", "LMPOP", "LPOP", "RPOP"})


class Calls:
    """Runs the commands of one attempt of a script.

    Args:
        session: The script's session.
        is_read_only: Whether writes are refused.
        names: The keys that the script declares.
        string: Set if that is one key, which may be a string.
    """

    def __init__(
        self, session: Session, *, is_read_only: bool, names: Sequence[Name] = (),
        string: StringBuffer | None = None,
    ) -> None:  # fmt: skip
        self.session = replace(session, may_block=False, watch=None, follow_ups=[])
        """A copy, so that the script's SELECT does not outlast it."""
        self._is_read_only, self._names, self._string = is_read_only, names, string
        self._buffer, self._moment = buffer_of(session), session.moment
        self.only_pops = True
        """Whether the script has written nothing except by pops from lists."""

    @property
    def has_stored(self) -> bool:
        """Whether a write has begun that stays if the script is stopped."""
        return self._buffer is not None and self._buffer.has_stored

    def run(self, arguments: list[bytes]) -> Steps[Reply]:
        """Return a command's reply, which may be an error.

        Raises:
            NotOneString, StartAgain: The attempt must be abandoned.
            CommandError: The script must stop.
        """
        require_client(session := self.session)
        try:
            command = self._check(arguments)
        except CommandError as error:
            return error
        if not is_permitted(session, command, arguments):
            return (yield from run_alone(session, arguments))  # It logs the denial.
        keys, string = command.keys.of(arguments), self._string
        if fits(None, command, keys) and not keys:
            return (yield from run_alone(session, arguments))
        if string is not None and fits(string.key, command, keys) and (yield from string.load()):
            return (yield from self._run_on_string(string, arguments))
        self._leave_string()
        yield from self._latch(command, arguments)
        if is_write := _is_write(command):
            try:
                self._admit(command, arguments)
            except CommandError as error:
                return error
            self.only_pops &= command.name in _LIST_POPS
        reply = yield from run_alone(session, arguments)
        require_complete(session, reply, is_write=is_write)
        return reply

    def _run_on_string(self, string: StringBuffer, arguments: list[bytes]) -> Steps[Reply]:
        if (whole := self.session.whole) is not None and not whole.is_decided:
            admit_one_write(self.session, self._names)
        return string.run(run_alone(self.session, arguments))

    def _leave_string(self) -> None:
        """Go on with the run's own buffer, because the script does not use just one string key."""
        require_several_keys_allowed(self.session)
        string, self._string = self._string, None
        if string is None or string.seen is None:
            return
        if (whole := self.session.whole) is not None:
            whole.moment = whole.moment._replace(is_admitted=self._moment.is_admitted)
        if string.is_changed:
            raise NotOneString
        string.seen = None

    def follow_ups(self) -> list[FollowUp]:
        """Return the work that must follow the script's reply."""
        if not self.only_pops:  # An item that returned to its list would exist twice.
            return [each._replace(if_lost=None) for each in self.session.follow_ups]
        return self.session.follow_ups

    def has_rights(self, arguments: list[bytes]) -> Reply:
        """Return whether the caller has the rights for a command, or an error."""
        try:
            command = find_command(arguments)
        except CommandError:
            return CommandError("Invalid command passed to redis.acl_check_cmd()")
        return is_permitted(self.session, command, arguments, in_advance=True)

    def _admit(self, command: Command, arguments: list[bytes]) -> None:
        """Raise CommandError if there is no space for the script, unless it has written already.

        A script that begins by freeing space may add data later. It is refused only if a disk is so
        full that those writes could be.
        """
        if (whole := self.session.whole) is None or whole.is_decided:
            return
        names = chain(written_keys(self.session, command, arguments), self._names)
        admit(self.session, names, Disk.FULL if adds_data(command) else Disk.SCARCE)
        whole.is_decided = True

    def _latch(self, command: Command, arguments: list[bytes]) -> Steps[None]:
        """Take the latches of keys that the script has not declared."""
        session = self.session
        keys = selected_keys(session, command, arguments)
        modes = modes_of_keys(session.keyspace, keys, is_read_only=self._is_read_only)
        yield from take_latches(session, {session.keyspace: modes})

    def _check(self, arguments: list[bytes]) -> Command:
        try:
            command = find_command(arguments)
        except WrongArity:
            raise CommandError("Wrong number of args calling Redis command from script") from None
        except CommandError as error:
            why = str(error).removeprefix("ERR ")
            raise CommandError(f"Unknown Redis command called from script: {why}") from None
        if not is_allowed_in_scripts(command):
            raise CommandError("This Redis command is not allowed from script")
        if self._is_read_only and _is_write(command):
            raise CommandError("Write commands are not allowed from read-only scripts.")
        return command


Body = Callable[[Calls], Steps[Reply]]
"""Runs a script once. It returns an error that the script has raised, so that earlier writes stay.

If it raises `CommandError` instead, the script was stopped, and buffered writes are dropped.
"""


def run_script(
    session: Session, keys: Sequence[bytes], body: Body, *, is_read_only: bool = False
) -> Steps[Reply]:
    """Run a script with these declared keys, and return its reply.

    Raises:
        CommandError: The script failed or was stopped.
    """
    names = [Name(session.keyspace, key) for key in dict.fromkeys(keys) if is_usable(key)]

    is_outermost = buffer_of(session) is None

    def run_body(string: StringBuffer | None) -> Steps[Reply]:
        calls = Calls(session, is_read_only=is_read_only, names=names, string=string)
        try:
            reply = yield from body(calls)
        finally:
            session.follow_ups += calls.follow_ups()
        require_client(session)
        if isinstance(reply, CommandError) and reply.code in (*NOT_APPLIED, "UNCERTAIN"):
            raise reply
        if calls.only_pops and is_outermost:
            yield from claim_popped(session)
        elif not calls.only_pops:
            confirm_popped(session)
        return reply

    def attempt() -> Steps[Reply]:
        if len(names) > 1:
            require_several_keys_allowed(session)
        if len(names) == 1:
            with suppress(NotOneString):
                return (yield from run_on_string(session, names[0].key, run_body))
        return (yield from run_body(None))

    if (outer := buffer_of(session)) is None:
        return _raising((yield from run_buffered(session, attempt, uses_reads=True)))
    writes_before = outer.writes
    try:
        reply = yield from attempt()
    except CommandError as error:
        if outer.writes != writes_before:  # The transaction must not commit a part of the script.
            outer.failure = outer.failure or error
        raise
    return _raising(reply)


def is_allowed_in_scripts(command: Command) -> bool:
    """Return whether a script may call a command. It cannot change its caller's connection."""
    if command.keys == NO_KEYS:
        return command.name in _KEYLESS_READS or command.name in _KEYLESS_WRITES
    return command.group not in ("pubsub", "scripts", "transactions")


def _is_write(command: Command) -> bool:
    return Role.WRITE in command.roles or command.name in _KEYLESS_WRITES


def _raising(reply: Reply) -> Reply:
    if isinstance(reply, CommandError):
        # A new error, because dispatch would run the script again after a `WrongType`.
        raise CommandError.of_line(str(reply))
    return reply
