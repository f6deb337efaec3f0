"""Rejects conditional requests that make no sense, as a part of input validation.

A field that the action or the condition does not use is an error, and is never ignored. A caller
that sets a version but forgets the condition would otherwise get an unconditional write.
"""

from __future__ import annotations

from kvnode.core.keys import StorageKey, decode_key, is_part
from kvnode.runtime.clients.columns import InvalidOperation
from kvproto import kv_pb2
from kvproto.formats.conditional import Action, Condition, ConditionalRequest
from kvproto.formats.reserved import MANIFEST_MARK, is_lease_key


def check_conditional(request: ConditionalRequest, key: StorageKey, *, value_bytes: int) -> None:
    """Check a conditional request. `value_bytes` limits the new and the expected value each.

    Raises:
        InvalidOperation: The request is invalid.
    """
    _check_fields(request)
    for name, value in (("value", request.value), ("expected value", request.expected)):
        if len(value) > value_bytes:
            raise InvalidOperation(
                f"{name} must be at most {value_bytes:,} bytes, got {len(value):,}"
            )
    if is_part(key) and not is_lease_key(decode_key(key).partition_part):
        raise InvalidOperation(
            "the key is reserved for the parts of large values, which have no conditional calls"
        )
    if request.value.startswith(MANIFEST_MARK) and not request.is_raw:
        raise InvalidOperation(
            "the value is the manifest of a large value, which conditional calls cannot store"
        )


def _check_fields(request: ConditionalRequest) -> None:
    action, condition = request.action, request.condition
    if action is Action.READ and condition is not Condition.NONE:
        raise InvalidOperation(f"ACTION_READ takes no condition, got {_wire_name(condition)}")
    if action is Action.DELETE and condition is Condition.ABSENT and not request.is_raw:
        raise InvalidOperation("ACTION_DELETE can have no effect with the condition IF_ABSENT")
    for name, value, is_used in (
        ("value", request.value, action is Action.PUT),
        ("TTL", request.ttl_ms, action in (Action.PUT, Action.ADD)),
        ("keep_ttl", request.keep_ttl, action in (Action.PUT, Action.ADD)),
        ("absolute TTL", request.is_ttl_absolute, action in (Action.PUT, Action.ADD)),
        ("amount", request.amount, action is Action.ADD),
    ):
        if value and not is_used:
            raise InvalidOperation(f"ACTION_{action.name} takes no {name}")
    for name, value, needed in (
        ("a version", request.version, Condition.VERSION),
        ("an expected value", request.expected, Condition.EQUALS),
    ):
        if value and condition is not needed:
            raise InvalidOperation(
                f"{name} requires the condition {_wire_name(needed)}, got {_wire_name(condition)}"
            )
    if condition is Condition.VERSION and not request.version:
        raise InvalidOperation(
            "the condition IF_VERSION requires a version, and no key has version 0; to require "
            "that the key does not exist, use IF_ABSENT"
        )


def _wire_name(condition: Condition) -> str:
    """Return the name that a condition has in kv.proto."""
    return kv_pb2.Condition.Name(kv_pb2.Condition.ValueType(condition.value))
