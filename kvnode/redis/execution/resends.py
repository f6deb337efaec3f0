"""Keeps a client from resending a pipeline of which some commands have written.

Libraries such as go-redis resend a whole pipeline or transaction after certain errors. The protocol
does not mark where a pipeline ends, so a node counts all commands as one pipeline until it has
answered everything that it has received.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, TypeGuard

from kvnode.core.ring.rights import Role
from kvnode.redis.execution.table import Command
from kvnode.redis.protocol.replies import CommandError, Reply

_RESENT_AFTER: Final = ("NOREPLICAS", "TRYAGAIN", "CLUSTERDOWN")
"""Clients also resend after LOADING, but a connection that gets it has run no command."""
_KEYLESS_WRITES: Final = frozenset(("EXEC", "PUBLISH", "SPUBLISH", "FLUSHDB", "FLUSHALL"))


def may_write(command: Command) -> bool:
    """Return whether other clients could notice that a command has run twice."""
    return Role.WRITE in command.roles or command.name in _KEYLESS_WRITES


def without_resend(reply: Reply) -> Reply:
    """Return a reply with the same meaning, after which no client resends anything by itself."""
    if not _causes_resend(reply):
        return reply
    return CommandError(str(reply).partition(" ")[2], "NOTAPPLIED")


class ResendGuard:
    """Follows the pipelines of one connection."""

    __slots__ = ("_has_written",)

    def __init__(self) -> None:
        self._has_written = False
        """Whether an earlier wave of the current pipeline may have written."""

    def screen(
        self, commands: Iterable[Command | None], replies: list[Reply], *, is_last: bool
    ) -> list[Reply]:
        """Return the replies to send for a wave. Unless it `is_last`, a later wave may write."""
        has_errors = any(isinstance(each, CommandError) for each in replies)
        has_written, self._has_written = self._has_written, False
        if is_last and not has_errors:
            return replies
        has_written = has_written or any(
            command is not None and may_write(command) and not _causes_resend(reply)
            for command, reply in zip(commands, replies, strict=False)
        )
        self._has_written = has_written and not is_last
        if has_errors and (has_written or not is_last):
            return [without_resend(reply) for reply in replies]
        return replies


def _causes_resend(reply: Reply) -> TypeGuard[CommandError]:
    return isinstance(reply, CommandError) and reply.code in _RESENT_AFTER
