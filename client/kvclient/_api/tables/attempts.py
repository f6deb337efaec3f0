"""The state of one attempt to write a record. This module does no I/O."""

from __future__ import annotations

from dataclasses import dataclass, field

from kvclient._api.tables.declarations import Declarations
from kvclient._api.tables.entries import EntryPlan, RecordState, Slots, WriteId, entry_expiry
from kvclient._api.tables.intents import Intent
from kvclient._base.ttl import TTL
from kvclient.errors import KVError


@dataclass(slots=True, eq=False)
class Attempt:
    """One attempt to replace a version of a record. A `value` of None deletes the record."""

    record_id: bytes
    old: RecordState
    value: bytes | None
    ttl: TTL
    keep_ttl: bool
    is_repair: bool = False
    """Whether a build makes the write. It reports an unfit record by itself."""
    error: KVError | None = None
    """Why the latest step has failed for this record."""
    version: int = 0
    """The version that the write has committed."""
    declarations: Declarations = field(init=False)
    old_slots: Slots = field(init=False)
    plan: EntryPlan = field(default_factory=lambda: EntryPlan(0, {}))
    unfit: list[str] = field(default_factory=list)
    """The ids of the indexes that cannot hold the new value."""
    committed: set[WriteId] = field(default_factory=set)
    """Earlier writes of the record that are known to have succeeded."""
    has_bypassed: bool = False
    """Whether the old version seems to have been written without the table, and without entries."""
    intents: list[Intent] = field(default_factory=list)

    @property
    def is_unlisted(self) -> bool:
        """Whether the old version has entries that only a search of its slots can find."""
        is_left_out = self.has_bypassed and self.value is not None
        return bool(self.old_slots) and not (self.old.has_own_list or is_left_out)

    def next_intents(self) -> list[Intent]:
        """Return and remember the intents for the entries that the plan has just been given."""
        plan, old = self.plan, (slot for own in self.old_slots.values() for slot in own)
        slots = [
            slot
            for slot in dict.fromkeys([*old, *plan.current])
            if slot not in plan.inherited or plan.inherited[slot] != plan.current.get(slot)
        ]
        new = Intent.split(self.record_id, plan.write, slots, self.committed)
        self.intents += new
        return new

    @property
    def intents_expire_ms(self) -> int:
        """A time by which the old and the new entries have expired, or 0 if some never do."""
        versions = (self.old.value, self.old.expires_ms), (self.value, self.plan.expires_ms)
        expiries = [expires_ms for value, expires_ms in versions if value is not None]
        return entry_expiry(entry_expiry(max(expiries))) if expiries and all(expiries) else 0
