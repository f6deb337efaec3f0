"""The type of ordinary values, which are opaque bytes."""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.versions.dvvset import Dot, Version
from kvnode.core.versions.types.base import ValueType


class Blob(ValueType):
    """Opaque bytes, stored as they are. Concurrent versions remain as siblings, and
    kvnode.core.versions.resolve chooses among them.
    """

    tag = 0
    is_convergent = False
    rule = "one value"

    def supersede(self, kept: dict[Dot, Version], merged: Sequence[Version]) -> None:
        """Leave `kept` unchanged, because opaque bytes give no reason to prefer one version."""

    def visible(self, versions: tuple[Version, ...], now_ms: int) -> tuple[Version, ...]:
        """Return all stored versions unchanged, because opaque values cannot be merged."""
        return versions


BLOB = Blob()
