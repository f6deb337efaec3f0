"""Translates between reason codes and the message texts that releases up to 0.5.0 use instead.

Those releases send no reason, and recognize a failure by words in its message. Only code that
encodes or decodes a failure uses this module. A new reason needs no row.

Invariants:
- A received reason is authoritative. The text is examined only if the sender gave no reason.
- An encoded message has the words that released versions look for, however it was worded.
"""

from __future__ import annotations

import re
from enum import Flag, auto
from typing import Final, NamedTuple

from kvproto.formats.reasons import Reason


class Carrier(Flag):
    """The kind of message in which a failure travels."""

    FAILURE = auto()
    """A `Failure` of kv.proto."""
    COMMAND = auto()
    """The error of a Redis command, in a `CommandError` or a `HomeResponse`."""
    STATUS = auto()
    """A gRPC status."""
    STDERR = auto()
    """The output of a node that refuses to start."""


class _Text(NamedTuple):
    carriers: Carrier
    pattern: str
    """A regular expression for the words that released versions send or look for."""
    template: str = "{}"
    """Adds those words to a message that lacks them, if a released version looks for them."""


_FAILURE, _COMMAND, _STATUS = Carrier.FAILURE, Carrier.COMMAND, Carrier.STATUS
_TOO_FEW = " required replicas are reachable"
_MERGE_FIRST = "read the key and merge its siblings first"
_INVALIDATED = "the key was written while its value was computed"

_TEXTS: Final = {
    Reason.WRONG_CLOCK: _Text(
        _FAILURE, "^this node's clock differs", "this node's clock differs: {}"
    ),
    Reason.UNSUPPORTED_FLAGS: _Text(_FAILURE, "^flags ", "flags refused: {}"),
    Reason.WRONG_TYPE: _Text(_FAILURE, "^wrong type: ", "wrong type: {}"),
    Reason.FOREIGN_CONTEXT: _Text(
        _FAILURE, "^context was not given out by this cluster for this key$"
    ),
    Reason.NOT_RESPONDING: _Text(_FAILURE, "not responding", "{}; a node is not responding"),
    Reason.TOO_FEW_IN_REGION: _Text(
        _FAILURE | _COMMAND,
        f"{_TOO_FEW}.* in region ",
        f"too few{_TOO_FEW} in region quorums: {{}}",
    ),
    Reason.TOO_FEW_REPLICAS: _Text(_FAILURE | _COMMAND, _TOO_FEW, f"too few{_TOO_FEW}: {{}}"),
    Reason.TOO_MANY_SIBLINGS: _Text(_FAILURE, _MERGE_FIRST, f"{{}}: {_MERGE_FIRST}"),
    Reason.FILL_INVALIDATED: _Text(_FAILURE, _INVALIDATED, _INVALIDATED),
    Reason.WRITER_EXPIRED: _Text(_FAILURE, r"\(its writer id\)", "{} (its writer id)"),
    Reason.INVALID_CURSOR: _Text(
        _FAILURE, "^(invalid cursor|the cursor (is|belongs))", "invalid cursor: {}"
    ),
    Reason.NO_SUCH_INDEX: _Text(
        _COMMAND, "^(index out of range|no such key)$", "index out of range"
    ),
    Reason.LOGIN_FAILED: _Text(_STATUS, "^authentication failed"),
    Reason.OTHER_CLUSTER: _Text(_STATUS, "another cluster", "{} (another cluster)"),
    Reason.TLS_REQUIRED: _Text(_STATUS, "requires TLS", "this node requires TLS: {}"),
    # The gRPC library sends this status in every release.
    Reason.REQUEST_TOO_LARGE: _Text(_STATUS, "message larger than max"),
    Reason.KEYSPACE_EXISTS: _Text(
        _STATUS, "(already exists|exists already)$", "{}: it already exists"
    ),
    Reason.UNSUPPORTED_CHANGE: _Text(
        _STATUS, "^this node (knows of no such|does not support the topology) change"
    ),
    Reason.CHANGE_IN_PROGRESS: _Text(_STATUS, "that is done", "{}: wait until that is done"),
    Reason.NODE_NOT_RUNNING: _Text(_STATUS, "does not answer", "a node does not answer: {}"),
    Reason.NODE_REMOVED: _Text(Carrier.STDERR, "was removed", "this node was removed: {}"),
}
"""If several rows match a message, the first one applies."""


def decode_reason(carrier: Carrier, message: str, sent: str = "") -> Reason:
    """Return the reason of a received failure. `sent` is its reason field, which may be empty."""
    if sent:
        try:
            return Reason(sent)
        except ValueError:  # The reason is from a newer release.
            return Reason.OTHER
    for reason, text in _TEXTS.items():
        if carrier in text.carriers and re.search(text.pattern, message):
            return reason
    return Reason.OTHER


def encode_message(carrier: Carrier, message: str, reason: Reason) -> str:
    """Return the message to send, in which released versions recognize the reason."""
    text = _TEXTS.get(reason)
    if text is None or carrier not in text.carriers or re.search(text.pattern, message):
        return message
    return text.template.format(message)
