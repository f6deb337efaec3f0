"""Frames from other nodes: the columns that the project unpacks from protobuf messages."""

from __future__ import annotations

from contextlib import suppress

from kvnode.core.messages.events import (
    ErrorCode,
    Failure,
    Outcome,
    PutResult,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
    WriteKind,
)
from kvnode.runtime.peers.codec import BadFrame, PeerCodec, parse_hello
from tests.support.headers import Header, new_frame
from tests.unit.core.builders import KEY, NOW, at, context, put
from tests.unit.runtime.builders import validator

_CODEC = PeerCodec(validator(now=NOW), lambda: NOW)
_HEADER = Header(b"c" * 16, 3, 99)


def _fill(message, depth):
    """Give every field one value, so that the fuzzer need not discover the field numbers."""
    for field in message.DESCRIPTOR.fields:
        _fill_field(message, field, depth)


def _fill_field(message, field, depth):
    held = getattr(message, field.name)
    if field.message_type is None:
        value = {field.TYPE_BYTES: bytes(KEY), field.TYPE_STRING: "default"}.get(field.type, 1)
        value = True if field.type == field.TYPE_BOOL else value
        if field.is_repeated:
            held.append(value)
        else:
            setattr(message, field.name, value)
    elif depth and not field.message_type.GetOptions().map_entry:
        _fill(held.add() if field.is_repeated else held, depth - 1)


def seeds():
    messages = [
        ReplicaWrite(1, KEY, b"record", at(0), WriteKind.WRITE, 0),
        ReplicaRead(2, KEY, at(0), bytes(16)),
        put("two", seen=context("a2"), is_explicit=True),
        ReplicaWriteReply(1, Status.DONE, b""),
        ReplicaReadReply(3, Status.DONE, b"record", False),
        PutResult(5, b"context", (1, 2), 0),
        Failure(7, ErrorCode.UNAVAILABLE, Outcome.NOT_APPLIED, "alone", 0, ()),
    ]
    found = [_CODEC.encode(new_frame(_HEADER), [message]) for message in messages]
    for field in new_frame(_HEADER).DESCRIPTOR.fields:
        if field.message_type is not None:
            frame = new_frame(_HEADER)
            _fill_field(frame, field, depth=4)
            found.append(frame.SerializeToString())
    return found


def check(data):
    try:
        frame = parse_hello(data)
    except BadFrame:
        return
    for decode in (
        _CODEC.requests,
        _CODEC.replies,
        _CODEC.background_requests,
        _CODEC.background_responses,
        _CODEC.control_events,
    ):
        with suppress(BadFrame):
            decode(2, frame)
