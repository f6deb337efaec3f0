"""Decides how a script is isolated, and runs the commands that it calls.

Invariants:
- Each command is checked as if the script's caller had sent it.
- A script that fails after its first write never gets an error which says that nothing was applied.
  It may return an OOM of its own, such as one that it has caught before that write.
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
from kvnode.redis.isolation.buffer import Load, NeedsLocks, fits, run_atomically
from kvnode.redis.isolation.locks import Locks, require_allowed, run_locked
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.replies import CommandError, Reply, WrongArity
from kvnode.redis.state.session import FollowUp, Session
from kvnode.redis.values.access import is_usable
from kvnode.redis.values.latching import (
    contended,
    longest_wait_ms,
    request_latches,
    suspend_latches,
    take_latches,
)
from kvnode.redis.values.leases import Name
from kvnode.runtime.clock import now_us

_KEYLESS_WRITES = frozenset({"FLUSHALL", "FLUSHDB", "PUBLISH", "SPUBLISH"})
_KEYLESS_READS = frozenset(
    {"DBSIZE", "ECHO", "INFO", "KEYS", "PING", "RANDOMKEY", "SCAN", "SELECT", "TIME"}
)
_LIST_POPS = frozenset({"BLMPOP", "BLPOP", "BRPOP", "LMPOP", "LPOP", "RPOP"})
_NOT_APPLIED = ("NOREPLICAS", "OOM", "TRYAGAIN")
"""The codes after which a client may repeat a command, because it has had no effect."""
_RESTART_AFTER_MS = 50
"""How long a script that has not written waits for an undeclared key, before it starts again."""


class _KeyIsBusy(NeedsLocks):
    """The script has had no effect, and must start again with the latches of all keys it used."""


class Calls:
    """Runs the commands of one attempt of a script."""

    def __init__(
        self,
        session: Session,
        *,
        is_read_only: bool,
        locks: Locks | None,
        names: Sequence[Name] = (),
        load: Load | None = None,
    ) -> None:
        self.session = replace(session, may_block=False, watch=None, follow_ups=[])
        """A copy, so that the script's SELECT does not outlast it."""
        self._is_read_only, self._locks, self._names = is_read_only, locks, names
        self._key, self._load = names[0].key if names else None, load
        self._may_restart = session.may_block  # A transaction around it may have written.
        self.has_written = False
        """Whether a write has begun that stays if the script is stopped."""
        self._may_have_stored_items = False
        self.has_failed = False
        """Whether a command has failed in the store since the first write began."""

    def run(
        self, arguments: list[bytes], on_write: Callable[[], None] = lambda: None
    ) -> Steps[Reply]:
        """Return a command's reply, which may be an error. `on_write` precedes a lasting write.

        Raises:
            NeedsLocks: The attempt must be abandoned.
            CommandError: The script must stop, because it has lost a lock or cannot read its key.
        """
        try:
            command = self._check(arguments)
        except CommandError as error:
            return error
        if not is_permitted(self.session, command, arguments):
            return (yield from run_alone(self.session, arguments))  # It logs the denial.
        if self._locks is None:
            if not fits(self._key, command, keys := command.keys.of(arguments)):
                raise NeedsLocks
            if keys and self._load is not None:
                yield from self._load()
        else:
            yield from self._latch(command, arguments)
            yield from self._locks.keep()
            if _is_write(command):
                try:
                    self._admit(command, arguments)
                except CommandError as error:
                    return error
                self.has_written = True
                self._may_have_stored_items |= command.name not in _LIST_POPS
                on_write()
        reply = yield from run_alone(self.session, arguments)
        if self.has_written and isinstance(reply, CommandError):
            self.has_failed |= reply.code in (*_NOT_APPLIED, "UNCERTAIN")
        return reply

    def follow_ups(self) -> list[FollowUp]:
        """Return the work that must follow the script's reply."""
        if self._may_have_stored_items:  # An item that returned to its list would exist twice.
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
        wanted = {session.keyspace: modes}
        if self.has_written or not self._may_restart:
            yield from take_latches(session, wanted)
        elif not (yield from request_latches(session, wanted, _RESTART_AFTER_MS)):
            raise _KeyIsBusy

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

    def buffered(inner: Session, load: Load | None = None) -> Steps[Reply]:
        return body(Calls(inner, is_read_only=is_read_only, locks=None, names=names, load=load))

    def locked(locks: Locks) -> Steps[Reply]:
        calls = Calls(session, is_read_only=is_read_only, locks=locks, names=names)
        try:
            reply = yield from body(calls)
        except CommandError as error:
            raise _uncertain(error) if calls.has_written else error from None
        finally:
            session.follow_ups += calls.follow_ups()
        code = reply.code if isinstance(reply, CommandError) else ""
        is_misleading = calls.has_failed if code == "OOM" else code in _NOT_APPLIED
        return _uncertain(reply) if is_misleading and calls.has_written else reply

    whole, moment = session.whole, session.moment
    try:
        if len(names) == 1:
            if whole is not None and not whole.is_decided:
                admit_one_write(session, names)
            return _raising((yield from run_atomically(session, names[0].key, buffered)))
        if not names and not session.host.limits.multi_key_scripts:
            return _raising((yield from buffered(session)))
    except NeedsLocks:
        require_allowed(session)
        if whole is not None:
            whole.moment = whole.moment._replace(is_admitted=moment.is_admitted)
    if isinstance(session.locks, Locks):  # The EXEC around the script has locked its keys.
        return _raising((yield from locked(session.locks)))
    deadline_us = now_us() + 1_000 * longest_wait_ms(session)
    while True:
        with suppress(_KeyIsBusy):
            return _raising((yield from run_locked(session, names, locked)))
        if now_us() >= deadline_us:
            raise contended()
        yield from take_latches(session, suspend_latches(session))


def is_allowed_in_scripts(command: Command) -> bool:
    """Return whether a script may call a command. It cannot change its caller's connection."""
    if command.keys == NO_KEYS:
        return command.name in _KEYLESS_READS or command.name in _KEYLESS_WRITES
    return command.group not in ("pubsub", "scripts", "transactions")


def _is_write(command: Command) -> bool:
    return Role.WRITE in command.roles or command.name in _KEYLESS_WRITES


def _uncertain(error: Reply) -> CommandError:
    why = str(error).removeprefix("ERR ")
    return CommandError(f"the script may have made only some of its writes: {why}", "UNCERTAIN")


def _raising(reply: Reply) -> Reply:
    if isinstance(reply, CommandError):
        # A new error, because dispatch would run the script again after a `WrongType`.
        raise CommandError.of_line(str(reply))
    return reply
