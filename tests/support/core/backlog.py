"""Drives a `Backlog` over records of chosen sizes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from kvnode.core.base.batch import Family
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.messages.events import ClientOps, Event, Instant, Resume, SessionId
from kvnode.core.turns.backlog import Backlog, Portion
from kvnode.core.turns.prefetch import PrefetchKeys
from tests.unit.core.builders import get, put

NOW = Instant(1_000)
ROOM = 100


def name(number: int) -> StorageKey:
    return encode_key("default", b"%03d" % number)


def plan(events: Sequence[Event]) -> PrefetchKeys:
    """Prefetch a record for a get, a hint for a put, and records and tombstones for a task."""
    records: dict[StorageKey, None] = {}
    hints: dict[bytes, None] = {}
    tombstones: dict[StorageKey, None] = {}
    for event in events:
        match event:
            case ClientOps(_, gets, puts):
                records.update((one.key, None) for one in gets)
                hints.update((one.key, None) for one in puts)
            case Resume(_, keys):
                tombstones.update(dict.fromkeys(keys))
                records.update(tombstones)
    return PrefetchKeys(list(records), list(hints), list(tombstones))


class BacklogRig:
    """A backlog over a store whose records have the given sizes."""

    def __init__(self, *sizes: int) -> None:
        self.sizes = {name(number): size for number, size in enumerate(sizes)}
        self.reads: list[int] = []
        """The number of keys in each read of records or hints."""
        self.backlog = Backlog(plan, self.read)

    def read(self, family: Family, keys: Sequence[Any]) -> dict[Any, bytes | None]:
        if family is not Family.TOMBSTONES and keys:
            self.reads.append(len(keys))
        return {key: bytes(self.sizes[key]) for key in keys}

    def turn(self, *fresh: Event) -> Portion:
        found = self.backlog.take(list(fresh), plan(fresh), NOW)
        needs = plan(found.events)
        assert found.records.keys() >= {*needs.records}
        assert found.hints.keys() >= {*needs.hints}
        assert found.tombstones.keys() == {*needs.tombstones}
        return found

    def turns(self, *fresh: Event) -> list[list[int]]:
        """Run turns until the backlog is empty, and return the ids that each one handled."""
        received = [ids(self.turn(*fresh))]
        while self.backlog:
            received.append(ids(self.turn()))
        return received


def gets(*numbers: int) -> ClientOps:
    return ClientOps(SessionId(9), [get(id=number, key=name(number)) for number in numbers], ())


def puts(*numbers: int) -> ClientOps:
    return ClientOps(SessionId(9), (), [put(id=number, key=name(number)) for number in numbers])


def ids(found: Portion) -> list[int]:
    return [
        one.id
        for event in found.events
        if isinstance(event, ClientOps)
        for one in (*event.gets, *event.puts)
    ]
