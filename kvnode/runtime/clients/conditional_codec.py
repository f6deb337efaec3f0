"""Converts the messages of the unary call `KV.Conditional` to and from the executor's types."""

from __future__ import annotations

from contextlib import suppress

from google.protobuf.message import DecodeError

from kvnode.runtime.clients.requests import Decision
from kvnode.runtime.clients.validation import InvalidOperation
from kvproto import kv_pb2
from kvproto.formats.conditional import Action, Condition, ConditionalRequest


def is_conditional_read(data: bytes) -> bool:
    """Return whether the bytes are a `ConditionalRequest` message with the action READ."""
    with suppress(DecodeError):
        return kv_pb2.ConditionalRequest.FromString(data).action == kv_pb2.ACTION_READ
    return False


def decode_conditional(message: kv_pb2.ConditionalRequest) -> ConditionalRequest:
    """Return the operation that a message requests. It has not been validated.

    Raises:
        InvalidOperation: The action or the condition is unknown.
    """
    try:
        action, condition = Action(message.action), Condition(message.condition)
    except ValueError as exc:
        raise InvalidOperation(f"{exc} in this node's version") from exc
    amount = message.amount if message.HasField("amount") else int(action is Action.ADD)
    return ConditionalRequest(
        action, condition, message.value, message.version, message.expected, message.ttl_ms,
        amount, message.is_first, message.exclusive, message.keep_ttl,
    )  # fmt: skip


def encode_decision(decision: Decision) -> bytes:
    """Return the serialized `ConditionalResponse` for a result."""
    return kv_pb2.ConditionalResponse(
        verdict=int(decision.verdict),  # type: ignore[arg-type]
        version=decision.version,
        value=decision.value,
        expires_ms=decision.expires_ms,
        context=decision.context,
    ).SerializeToString()
