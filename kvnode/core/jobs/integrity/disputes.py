"""Resolves disputes, in which owners hold different payloads for one version id (dot).

All the payloads have valid checksums, so a dispute can only result from a bug, or from corruption
before the checksum was computed. The payload that most owners hold wins, and a tie goes to the
payload that sorts last bytewise, so every node reaches the same result in any order.

An owner notices a dispute when it refuses a peer's record because of such a payload. It then
requests the records of all n owners, and overwrites the records that differ from the result. If any
owner does not respond, the query is retried after a pause. An owner whose payload is overwritten
raises an alarm and keeps its votes. Reads apply the same rule to the responses that they receive
(kvnode.core.requests.quorum.replies).
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import NodeNumber, Status
from kvnode.core.tasks.steps import Responses
from kvnode.core.versions.dvvset import EMPTY, Record
from kvnode.core.versions.merge import sync
from kvnode.core.versions.payloads import majority_payloads, with_payloads
from kvnode.core.versions.record import DamagedRecord, Encoded, decode, encode, metadata_of
from kvnode.core.versions.record_size import fits


def records_in(key: StorageKey, replies: Responses) -> dict[NodeNumber, Record]:
    """Return the records of the owners that could read them, in the order of the nodes' numbers."""
    held = {}
    for node, reply in sorted(replies.items()):
        if reply.status in (Status.DONE, Status.UNPROVEN):
            with suppress(DamagedRecord):
                held[node] = decode(key, reply.record) if reply.record else EMPTY
    return held


def corrections(key: StorageKey, held: Mapping[NodeNumber, Record]) -> dict[NodeNumber, Encoded]:
    """Return the record with the winning payloads, for each owner that holds another."""
    chosen = majority_payloads([*held.values()])
    if not chosen:
        return {}  # The owners' payloads agree now, so another node has already repaired them.
    joined = EMPTY
    for record in held.values():
        joined = sync(joined, with_payloads(record, chosen))
    if not fits(joined):
        return {}  # No owner could store the record, so a client must merge the siblings first.
    state = encode(key, joined)
    return {
        node: state
        for node, record in held.items()
        if record == EMPTY or metadata_of(encode(key, record)) != metadata_of(state)
    }
