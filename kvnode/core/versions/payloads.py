"""Chooses a payload when replicas hold different bytes under the same version id (dot).

The payload that most replicas hold wins, and a tie goes to the greater payload, so every node
reaches the same result in any order. kvnode.core.jobs.integrity.disputes explains how replicas can
come to differ in this way.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from kvnode.core.versions.dvvset import Dot, Record, Version


def majority_payloads(records: Sequence[Record]) -> dict[Dot, Version]:
    """Find the version ids (dots) for which these records hold different payloads, and map each to
    the payload that most of the records hold.
    """
    counts: dict[Dot, dict[Version, int]] = {}
    for record in records:
        for version in record.versions:
            payloads = counts.setdefault(version.dot, {})
            payloads[version] = payloads.get(version, 0) + 1
    return {
        dot: max(payloads, key=lambda version: (payloads[version], version))
        for dot, payloads in counts.items()
        if len(payloads) > 1
    }


def with_payloads(record: Record, chosen: Mapping[Dot, Version]) -> Record:
    """Return the record with each version replaced by the one in `chosen` with the same id (dot).

    Versions without an entry in `chosen` are unchanged.
    """
    versions = tuple(chosen.get(version.dot, version) for version in record.versions)
    return record._replace(versions=versions)
