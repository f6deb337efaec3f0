"""The Redis commands that kvnode does not serve, each with the reason that its error gives."""

from __future__ import annotations

from typing import Final

REFUSED: Final[dict[str, str]] = {
    "kvnode has no hashes": "HDEL HEXISTS HGET HGETALL HSET",
}
"""The names of commands, by the reason why they are refused. "CONFIG|SET" names a subcommand."""

_REASONS: Final = {name.encode(): why for why, names in REFUSED.items() for name in names.split()}


def reason_for(name: bytes) -> str:
    """Return why a command is refused, or "" if Redis has no such command either."""
    return _REASONS.get(name, "")
