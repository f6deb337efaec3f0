"""The rules that regions impose on a keyspace's settings, in cluster.toml and at run time."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from kvnode.core.ring.types import DEFAULT_REGION, Consistency, Keyspace, Region, Resolve
from kvproto.text.formatting import listed


class SettingFault(NamedTuple):
    """A setting that is refused, with a message for the operator."""

    key: str
    text: str


def fixed_numbers(regions: Sequence[Region]) -> dict[str, int]:
    """Return the n, r and w of every keyspace, or nothing if there is only one region."""
    if len(regions) <= 1:
        return {}
    n = sum(region.replicas for region in regions)
    return {"n": n, "r": n // 2 + 1, "w": n // 2 + 1}


def numbers_fault(
    name: str, settings: Mapping[str, object], regions: Sequence[Region]
) -> SettingFault | None:
    """Return why a keyspace cannot have the n, r or w among these settings, or None."""
    for key, value in fixed_numbers(regions).items():
        if settings.get(key, value) != value:
            return SettingFault(
                key,
                f"keyspace {name}: {key} cannot be {settings[key]}, because the regions' replicas "
                f"make it {value} in every keyspace; omit it, and choose a consistency level",
            )
    return None


def keyspace_fault(keyspace: Keyspace, regions: Sequence[Region]) -> SettingFault | None:
    """Return why a keyspace cannot have its level or its home, or None."""
    levels = keyspace.consistency, (keyspace.other or keyspace).consistency
    if Consistency.LOCAL in levels and keyspace.resolve is Resolve.MAJORITY:
        return SettingFault(
            "consistency",
            f'keyspace {keyspace.name}: resolve must be "newest" or "siblings" as long as '
            'consistency is "local", because "majority" needs the votes of every region',
        )
    names = [region.name for region in regions] or [DEFAULT_REGION]
    if keyspace.home and keyspace.home not in names:
        return SettingFault(
            "home",
            f"keyspace {keyspace.name}: home must be one of the regions ({listed(names)}), "
            f"not {keyspace.home!r}",
        )
    return None
