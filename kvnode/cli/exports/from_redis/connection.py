"""Read-only connections to the Redis server that is being imported.

Invariants:
- Only the commands in `READ_ONLY` are sent, so the server's data never changes and every command
  can be repeated on a new connection.
- A cursor is followed only on the server process that issued it.
- No error message contains the password.
"""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import Sequence
from typing import Any, Final, TypeAlias

import hiredis

from kvnode.cli.errors import CommandError
from kvnode.cli.exports.from_redis.urls import PASSWORD_VARIABLE, Server
from kvproto.transport.connection_race import connect_first
from kvproto.transport.resolver import resolve

Command: TypeAlias = tuple[str | bytes | int, ...]

READ_ONLY: Final = frozenset(
    """AUTH DBSIZE GET GETRANGE HELLO HPTTL HSCAN INFO LRANGE PTTL SCAN SELECT SSCAN STRLEN TYPE
    XINFO XRANGE ZSCAN""".split()  # noqa: SIM905
)
_PAUSES_S = (0.0, 0.5, 2.0)
"""The pauses before the further attempts of a command whose connection has failed."""
_READ_BYTES = 1 << 18
_INCOMPLETE: Final = object()


class Refused(Exception):
    """An error reply of the server."""


class CursorLost(Exception):
    """Another server process may have answered, for which a scan's cursor has no meaning."""


class Connection:
    """One connection, which is opened on first use. Its calls must not overlap."""

    def __init__(self, server: Server, timeout_s: float) -> None:
        self._server, self._timeout_s = server, timeout_s
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._parser = hiredis.Reader()
        self._cursor_issuer: object = None

    async def call(self, *command: str | bytes | int) -> Any:
        """Return the reply to a command.

        Raises:
            Refused: The server replied with an error.
            CommandError: The server cannot be reached, or rejects the credentials.
        """
        (reply,) = await self.pipeline([command])
        if isinstance(reply, Refused):
            raise reply
        return reply

    async def scan(self, command: Command, cursor: bytes, count: int) -> tuple[bytes, list[bytes]]:
        """Return the next cursor and page of a command such as SCAN. An empty cursor begins a scan.

        Raises:
            CursorLost: The scan must begin again.
            Refused: The server replied with an error.
            CommandError: The server cannot be reached, or rejects the credentials.
        """
        request = (*command, cursor or 0, "COUNT", count)
        reply, info = await self.pipeline([request, ("INFO", "server")])
        if isinstance(reply, Refused):
            raise reply
        run_id = re.search(rb"run_id:\w+", info) if isinstance(info, bytes) else None
        # Without an id, only the same connection shows that the process is the same.
        issuer, self._cursor_issuer = self._cursor_issuer, run_id[0] if run_id else self._streams
        if cursor and issuer != self._cursor_issuer:
            raise CursorLost
        return reply[0], reply[1]

    async def pipeline(self, commands: Sequence[Command]) -> list[Any]:
        """Return the replies to commands, with a `Refused` for each error reply.

        Raises:
            CommandError: The server cannot be reached, or rejects the credentials.
        """
        pauses = list(_PAUSES_S)
        while True:
            try:
                if self._streams is None:
                    await self._open()
                return await self._exchange(commands)
            except (OSError, hiredis.ProtocolError) as error:
                self.close()
                is_final = isinstance(error, ssl.SSLCertVerificationError | hiredis.ProtocolError)
                if is_final or isinstance(error, TimeoutError) or not pauses:
                    raise CommandError(
                        f"cannot read from {self._server}: {self._why(error)}"
                    ) from None
            await asyncio.sleep(pauses.pop(0))

    def close(self) -> None:
        """Close the connection, if it is open."""
        if self._streams is not None:
            self._streams[1].transport.abort()
        self._streams = None

    async def _open(self) -> None:
        server = self._server
        name = server.host if server.tls else None
        self._streams = await connect_first(
            await resolve(server.host),
            lambda ip: asyncio.open_connection(
                ip, server.port, ssl=server.tls, server_hostname=name
            ),
            lambda streams: streams[1].transport.abort(),
            timeout_s=self._timeout_s,
        )
        self._parser = hiredis.Reader(replyError=Refused, notEnoughData=_INCOMPLETE)
        if server.user or server.password:
            user = (server.user,) if server.user else ()
            (reply,) = await self._exchange([("AUTH", *user, server.password)])
            if isinstance(reply, Refused):
                # Some errors repeat the command's arguments, so only the code is shown.
                code = str(reply).partition(" ")[0]
                raise CommandError(f"{server} has rejected the user or the password ({code})")
        if server.database:
            (reply,) = await self._exchange([("SELECT", server.database)])
            if isinstance(reply, Refused):
                raise refusal(server, f"to select database {server.database}", reply)

    async def _exchange(self, commands: Sequence[Command]) -> list[Any]:
        assert self._streams is not None
        assert all(command[0] in READ_ONLY for command in commands)
        reader, writer = self._streams
        writer.write(b"".join(map(hiredis.pack_command, commands)))  # type: ignore[arg-type]
        replies: list[Any] = []
        while len(replies) < len(commands):
            if (reply := self._parser.gets()) is not _INCOMPLETE:
                replies.append(reply)
                continue
            async with asyncio.timeout(self._timeout_s):
                data = await reader.read(_READ_BYTES)
            if not data:
                raise ConnectionError("the server closed the connection")
            self._parser.feed(data)
        return replies

    def _why(self, error: Exception) -> str:
        if isinstance(error, hiredis.ProtocolError):
            return "it does not speak the Redis protocol"
        if isinstance(error, ssl.SSLCertVerificationError):
            return f"{error.verify_message}; name its certificate authority with ?ssl_ca_certs=FILE"
        why = (
            f"no reply in {self._timeout_s:g} s" if isinstance(error, TimeoutError) else str(error)
        )
        may_need_tls = self._server.tls is None and not isinstance(error, ConnectionRefusedError)
        is_closed = isinstance(error, ConnectionError)
        return why + ("; if it requires TLS, use rediss://" if may_need_tls and is_closed else "")


def refusal(server: Server, action: str, reply: Refused) -> CommandError:
    """Return the error for a refusal that ends the import."""
    if str(reply).startswith("NOAUTH"):
        where = f"put it into {PASSWORD_VARIABLE} or the URL"
        return CommandError(f"{server} requires a password: {where}")
    return CommandError(f"{server} has refused {action}: {reply}")
