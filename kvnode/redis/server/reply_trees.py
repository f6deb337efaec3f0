"""Converts the replies of commands (kvnode.redis.protocol.replies) to `CommandReply` messages."""

from __future__ import annotations

from itertools import chain
from typing import Any, Final

import hiredis

from kvnode.redis.monitoring.stats import outcome_of
from kvnode.redis.protocol.replies import CommandError, Encoded, NullArray, Status
from kvproto import kv_pb2

DEPTH_MAX: Final = 32
"""The deepest nesting of a reply. Protobuf libraries refuse to parse much deeper messages."""


class TooDeep(Exception):
    """A reply is nested more than `DEPTH_MAX` levels deep."""


def fill(node: kv_pb2.CommandReply, reply: Any, depth: int = 0) -> None:
    """Make an empty message represent a reply, or raise TooDeep."""
    if isinstance(reply, bytes):
        node.data = reply
    elif isinstance(reply, int):
        node.integer = int(reply)
    elif isinstance(reply, float):
        node.real = reply
    elif reply is None or isinstance(reply, NullArray):
        node.nil = True
    elif isinstance(reply, Status):
        node.status = _valid(reply)
    elif isinstance(reply, str):
        node.data = reply.encode()
    elif isinstance(reply, CommandError):
        node.error.code = _valid(reply.code)
        node.error.message = _valid(str(reply).removeprefix(f"{reply.code} "))
        node.error.reason = reply.reason.value
        node.error.cause = int(outcome_of(reply))  # type: ignore[assignment]
    elif isinstance(reply, Encoded):
        reader = hiredis.Reader(replyError=_parsed_error)
        reader.feed(b"".join(reply))
        fill(node, reader.gets(), depth)
    elif depth == DEPTH_MAX:
        raise TooDeep
    else:
        is_map = isinstance(reply, dict)
        children = node.map if is_map else node.array
        children.SetInParent()
        add = children.items.add
        for each in chain.from_iterable(reply.items()) if is_map else reply:
            if type(each) is bytes:
                add(data=each)
            else:
                fill(add(), each, depth + 1)


def _valid(text: str) -> str:
    return text.encode(errors="replace").decode()


def _parsed_error(line: str) -> CommandError:
    code, _, message = line.partition(" ")
    return CommandError(message, code)
