"""Converts data commands to requests, and their replies to Python values and errors."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any, TypeAlias

from kvclient import errors
from kvclient._base.ttl import TTL, ExpiresAt, Lifetime
from kvclient._calls.validation import quorum, require_several, ttl_milliseconds
from kvclient._transport.call_methods import COMMAND_ERRORS
from kvclient.errors import InvalidRequest, KVError, Uncertain, with_reason
from kvproto import kv_pb2 as pb
from kvproto.formats.commands import COMMANDS_MAX
from kvproto.formats.expiry import requested_expiry
from kvproto.formats.reasons import decode_reason
from kvproto.transport.messages import MESSAGE_BYTES_MAX
from kvproto.transport.status import Code, StreamEnded, is_denial, login_failure

Argument: TypeAlias = bytes | bytearray | memoryview | str | int | float
"""An argument of a command. Text is sent as UTF-8, and a number in decimal."""

_FIELDS_BYTES = 256
"""The space in a request for the fields that are set for each attempt."""


def request_of(
    keyspace: str, commands: Iterable[Iterable[Argument]], *, r: int | None = None, ttl: TTL = None
) -> pb.CommandsRequest:
    """Validate commands and return their request, or raise TypeError or InvalidRequest."""
    require_several(commands, "commands must be an iterable of commands")
    request = pb.CommandsRequest(keyspace=keyspace, r=quorum("r", r))
    set_lifetime(request, ttl_milliseconds(ttl))
    for command in commands:
        require_several(command, "a command must be a sequence of arguments")
        if len(request.commands) == COMMANDS_MAX:
            raise InvalidRequest(f"a call must have at most {COMMANDS_MAX:,} commands")
        if not request.commands.add(arguments=map(argument_bytes, command)).arguments:
            raise InvalidRequest("a command must have a name")
    if (size := request.ByteSize()) > (most := MESSAGE_BYTES_MAX - _FIELDS_BYTES):
        raise InvalidRequest(f"the commands of a call must be at most {most:,} bytes, got {size:,}")
    return request


def set_lifetime(request: pb.CommandsRequest, lifetime: Lifetime) -> None:
    """Set the TTL that a request's writes give their keys."""
    if isinstance(lifetime, ExpiresAt):
        request.expires_ms = requested_expiry(lifetime.expires_ms)
    else:
        request.ttl_ms = lifetime


def argument_bytes(argument: Argument) -> bytes:
    """Return an argument as it is sent, or raise TypeError or InvalidRequest."""
    if isinstance(argument, (bytes, bytearray, memoryview)):
        return bytes(argument)
    if isinstance(argument, str):
        try:
            return argument.encode()
        except UnicodeEncodeError as exc:
            raise InvalidRequest("an argument must be valid Unicode, or bytes") from exc
    if isinstance(argument, bool) or not isinstance(argument, (int, float)):
        kind = type(argument).__name__
        raise TypeError(f"an argument must be bytes, str, int or float, got {kind}")
    return b"%d" % argument if isinstance(argument, int) else repr(float(argument)).encode()


def unsent_error(address: str, ended: StreamEnded) -> KVError:
    """Return the error of a request that has not been sent, because its stream has ended."""
    if ended.status.code is Code.UNAUTHENTICATED:
        return errors.Unauthenticated(login_failure(address, ended.status))
    return (errors.PermissionDenied if is_denial(ended.status) else errors.Unavailable)(str(ended))


def decoded(reply: pb.CommandReply) -> Any:
    """Return a reply as a Python value, or as a KVError."""
    kind = reply.WhichOneof("kind")
    if kind == "array":
        return [decoded(each) for each in reply.array.items]
    if kind == "map":
        items = [decoded(each) for each in reply.map.items]
        names = (tuple(each) if isinstance(each, list) else each for each in items[::2])
        return dict(zip(names, items[1::2], strict=True))
    if kind == "error":
        reason = decode_reason(reply.error.reason)
        return with_reason(_error_of(reply.error), reason)
    return None if kind in (None, "nil") else getattr(reply, str(kind))


_WRONG_TYPE = (
    "wrong type: the key holds a value of another type; use the calls for the type that "
    "db.run_commands([('TYPE', key)]) returns"
)


def _error_of(error: pb.CommandError) -> KVError:
    if error.code == "WRONGTYPE":
        return errors.WrongType(_WRONG_TYPE)
    if error.code == "UNCERTAIN":
        return Uncertain(error.message)
    has_own_code = error.cause == pb.INVALID_REQUEST and error.code != "ERR"
    text = f"{error.code} {error.message}" if has_own_code else error.message
    return COMMAND_ERRORS.get(error.cause, Uncertain)(text)


def seconds_of_pttl(reply: int) -> float | None:
    """Return the seconds in a reply of PTTL: `math.inf` for no expiry, and None for no key."""
    return {-2: None, -1: math.inf}.get(reply, reply / 1_000)


def only_reply(results: list[Any]) -> Any:
    """Return the reply of a single command, or raise its error."""
    if isinstance(results[0], KVError):
        raise results[0]
    return results[0]


def nothing(_: object) -> None:
    """Convert the reply of a write whose call returns None."""
