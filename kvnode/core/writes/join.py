"""Join: merges a state into a CRDT, such as the header of a typed key.

Only a node issues this operation, because the state is not validated.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from kvnode.core.keys import is_member
from kvnode.core.versions.dvvset import Record, with_versions, without_version
from kvnode.core.versions.types.base import Crdt, State
from kvnode.core.versions.types.counter import COUNTER
from kvnode.core.versions.types.table import TYPES, ruling_proposal
from kvnode.core.writes.counters import stamp_of
from kvnode.core.writes.crdt import with_state
from kvnode.core.writes.operation import Change, ClientWrite, Operation, Site, WriteOutcome


@dataclass(slots=True)
class Join(Operation):
    """Merges a state into a key's record. Applying it twice changes nothing."""

    value: bytes
    """The tag of the value type, followed by the encoded state."""

    requires_replica = True

    @classmethod
    def of(cls, value_type: Crdt[State], state: State) -> Join:
        """Return the operation that merges `state`."""
        return cls(bytes((value_type.tag,)) + value_type.encode(state))

    def apply(self, write: ClientWrite, record: Record, site: Site) -> Change:
        """Replace the record's versions by their merge with the state."""
        crdt: Any = TYPES[self.value[0]]
        joined = crdt.decode(self.value[1:])
        # A sweep must leave a conditional write as it is, with its ballot and its receipts.
        proposal = ruling_proposal(record) if crdt is COUNTER else None
        if proposal and not crdt.merge(crdt.state_of(record.versions), joined).ruling_header():
            change = self.apply(write, without_version(record, proposal), site)
            if ruling_proposal(kept := with_versions(change.record, proposal)):
                return change._replace(record=kept)
        before = crdt.state_of(record.versions)
        state = crdt.merge(before, joined)
        if crdt is COUNTER and state.header and state.header.created > before.full_header().created:
            # A key that is created in the future could be neither filled nor replaced.
            site.require_plausible(state.header.created)
        stamp = write.timestamp
        if crdt is COUNTER and is_member(write.key):
            stamp = stamp_of(write, state, record.versions, stamp)
        return with_state(write.key, record, crdt, crdt.encoded(state), stamp, site)

    def outcome(
        self, write: ClientWrite, change: Change, states: Sequence[Record], now_ms: int
    ) -> WriteOutcome:
        """Return an empty result, because no other write can prevent a join."""
        return WriteOutcome()
