"""Encodes the conflict log of a backup as JSON Lines, which people and `restore` can read.

Each line is one resolved conflict: the losing versions, the rule that decided it, and the winning
version. The winner's value and the replicas' votes (which replica accepted which version) are not
saved.
"""

from __future__ import annotations

import base64
import json
from typing import Any

from kvclient import Conflict, Sibling


def encode_conflict(conflict: Conflict) -> str:
    """Encode a resolved conflict as one line of JSON."""
    winner = conflict.winner
    fields = {
        "keyspace": conflict.keyspace,
        "collection_base64": _text(conflict.collection),
        "key_base64": _text(conflict.key),
        "settled_ms": conflict.settled_ms,
        "rule": conflict.rule,
        "winner": winner and {"version": winner.dot, "timestamp": winner.timestamp},
        "lost": [
            {
                "version": one.dot,
                "timestamp": one.timestamp,
                "expires_ms": one.expires_ms,
                "value_base64": None if one.is_tombstone else _text(one.value or b""),
            }
            for one in conflict.siblings
        ],
    }
    return json.dumps(fields) + "\n"


def decode_conflict(line: str | bytes) -> Conflict:
    """Decode a conflict from one line of JSON."""
    fields = json.loads(line)
    winner = fields["winner"]
    return Conflict(
        fields["keyspace"],
        base64.b64decode(fields["key_base64"]),
        tuple(map(_sibling, fields["lost"])),
        {},
        fields["settled_ms"],
        fields["rule"],
        None if winner is None else _sibling({"expires_ms": 0, "value_base64": None, **winner}),
        collection=base64.b64decode(fields["collection_base64"]),
    )


def _sibling(fields: dict[str, Any]) -> Sibling:
    value = fields["value_base64"]
    return Sibling(
        fields["version"],
        None if value is None else base64.b64decode(value),
        fields["timestamp"],
        value is None,
        fields["expires_ms"],
        has_won=False,
    )


def _text(data: bytes) -> str:
    return base64.b64encode(data).decode()
