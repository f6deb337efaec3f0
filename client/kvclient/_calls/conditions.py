"""Builds conditional operations from a caller's arguments, and converts their results.

As in `validation`, a wrong type raises TypeError and a wrong value InvalidRequest. Values are
escaped here, because they travel inside an encoded request.
"""

from __future__ import annotations

import math
from datetime import timedelta

from kvclient._base.key_names import Name, describe
from kvclient._base.ttl import TTL, ExpiresAt, ttl_seconds
from kvclient._calls import validation
from kvclient._calls.responses import require_answer
from kvclient._calls.validation import Value
from kvclient._routing.conditional import ConditionalOperation
from kvclient.errors import MAY_HAVE_APPLIED, ConditionFailed, InvalidRequest, Uncertain
from kvclient.results import Latest
from kvproto.formats.conditional import (
    NUMBER_MAX,
    Action,
    Condition,
    ConditionalRequest,
    ConditionalResult,
    Verdict,
)
from kvproto.formats.expiry import NEVER
from kvproto.formats.parts import BadManifest, is_plain, split, whole
from kvproto.formats.reasons import Reason
from kvproto.formats.reserved import MANIFEST_MARK

_VERSION_MAX = (1 << 64) - 1


def request_for(
    action: Action,
    *,
    absent: bool = False,
    present: bool = False,
    version: int | None = None,
    equals: Value | None = None,
    exclusive: bool = False,
) -> ConditionalRequest:
    """Validate the condition of a put or delete, and return a request without value and TTL."""
    choices = {
        Condition.ABSENT: flag("absent", absent),
        Condition.PRESENT: flag("present", present),
        Condition.VERSION: version is not None,
        Condition.EQUALS: equals is not None,
    }
    given = [condition for condition, is_given in choices.items() if is_given]
    if len(given) != 1:
        names = "absent=True, " * (action is Action.PUT) + "present=True, version= or equals="
        raise InvalidRequest(f"pass exactly one condition ({names}), got {len(given)}")
    return ConditionalRequest(
        action,
        given[0],
        version=0 if version is None else _checked_version(version),
        expected=b"" if equals is None else _escaped(equals),
        is_exclusive=flag("exclusive", exclusive),
    )


def flag(name: str, value: bool) -> bool:
    """Validate and return an argument that must be a bool."""
    if not isinstance(value, bool):
        raise TypeError(f"{name} must be True or False, got {type(value).__name__}")
    return value


def lease_seconds(ttl: float | timedelta) -> float:
    """Validate the TTL of a lock, which must be finite, and return it as it is sent, in seconds."""
    lifetime = validation.ttl_milliseconds(ttl_seconds(ttl))
    if isinstance(lifetime, ExpiresAt):
        raise InvalidRequest("the ttl of a lock must be finite, or a crashed holder would keep it")
    return lifetime / 1000


def wait_seconds(wait: float | timedelta) -> float:
    """Validate how long to wait for a lock or an item, and return it in seconds."""
    if isinstance(wait, timedelta):
        wait = wait.total_seconds()
    if isinstance(wait, bool) or not isinstance(wait, int | float):
        raise TypeError(
            f"wait must be a number of seconds or a timedelta, got {type(wait).__name__}"
        )
    if math.isnan(wait) or wait < 0:
        raise InvalidRequest(f"wait must be at least 0 seconds, got {wait:g}")
    return wait


def _checked_version(version: int) -> int:
    if isinstance(version, bool) or not isinstance(version, int):
        raise TypeError(f"version must be an int, got {type(version).__name__}")
    if not 1 <= version <= _VERSION_MAX:
        hint = "; to require that the key does not exist, pass absent=True" * (version == 0)
        raise InvalidRequest(f"version must be 1 to {_VERSION_MAX}, got {version}{hint}")
    return version


def _escaped(value: Value) -> bytes:
    """Validate a value, and return it as it is stored.

    This escapes the values that `put` escapes. It also escapes what looks like a manifest, because
    a key whose value is stored in parts accepts no further conditional calls.
    """
    raw = validation.value_bytes(value)
    return whole(raw) if is_plain(raw) or raw.startswith(MANIFEST_MARK) else raw


def _unescaped(stored: bytes) -> bytes:
    try:
        decoded = split(stored)
    except BadManifest:
        return stored  # An application's value that happens to begin with the marker.
    return decoded if isinstance(decoded, bytes) else stored


def put(
    keyspace: str,
    name: Name,
    request: ConditionalRequest,
    value: Value,
    ttl: TTL,
    *,
    keep_ttl: bool = False,
) -> ConditionalOperation:
    """Build a conditional put from the result of `request_for`."""
    lifetime, expires_at_ms = validation.ttl_milliseconds(ttl), 0
    if isinstance(lifetime, ExpiresAt):
        expires_at_ms, lifetime = lifetime.expires_ms, NEVER
    request = request._replace(
        value=_escaped(value), ttl_ms=lifetime, keep_ttl=flag("keep_ttl", keep_ttl)
    )
    return ConditionalOperation(keyspace, name, request, expires_at_ms=expires_at_ms)


def read(keyspace: str, name: Name) -> ConditionalOperation:
    """Build a linearizable read."""
    return ConditionalOperation(keyspace, name, ConditionalRequest(Action.READ))


def add_one(keyspace: str, name: Name) -> ConditionalOperation:
    """Build the operation that takes the next number of a sequence."""
    request = ConditionalRequest(Action.ADD, ttl_ms=NEVER, amount=1, is_exclusive=True)
    return ConditionalOperation(keyspace, name, request)


def _result_of(operation: ConditionalOperation) -> ConditionalResult:
    try:
        require_answer(operation)
    except Uncertain as error:
        # The cause alone, such as too few replicas, would read like that of an Unavailable.
        if error.reason is not Reason.RECEIPT_LOST:
            error.args = (f"{MAY_HAVE_APPLIED}{error}",)
        raise
    assert operation.result is not None
    return operation.result


def version_of(operation: ConditionalOperation) -> int:
    """Return the version that a put or delete created, or raise ConditionFailed or its error."""
    verdict, version, stored, _ = _result_of(operation)
    if verdict is Verdict.WON:
        return version
    request = operation.request
    if not version:
        why = "the key does not exist"
    elif request.condition is Condition.VERSION:
        why = f"the key has version {version}, not {request.version}"
    elif request.condition is Condition.EQUALS:
        why = f"the key has a different value (version {version})"
    else:
        why = f"the key exists (version {version})"
    value = None if stored is None else _unescaped(stored)
    raise ConditionFailed(f"condition failed: {why}", version=version, value=value)


def latest_of(operation: ConditionalOperation) -> Latest[bytes] | None:
    """Return the result of a linearizable read, or raise its error."""
    _, version, stored, expires_ms = _result_of(operation)
    return None if stored is None else Latest(_unescaped(stored), version, expires_ms)


def number_of(operation: ConditionalOperation) -> int:
    """Return the number that was taken from a sequence, or raise the operation's error."""
    verdict, _, stored, _ = _result_of(operation)
    if verdict is Verdict.WON and stored is not None:
        return int(stored)
    # A failure that is answered from its receipt has no value.
    found = "" if stored is None else f": it is {describe(_unescaped(stored))}"
    raise InvalidRequest(
        f"cannot take a number from {describe(operation.key)}, because the key's value is not an "
        f"integer, or has reached the limit of {NUMBER_MAX:,}{found}"
    )
