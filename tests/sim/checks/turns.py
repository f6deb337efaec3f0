"""Bounds on the work of one turn, and on a node's queues after it.

The bounds depend on the turn's input, the operations in flight and `Limits`, never on the number of
stored records.

- 9-turns-are-bounded: keys fetched, entries written, messages sent, entries scanned, and the size
  of each part of a journal that a departing member sends.
- 9-within-bounds: the size of each queue after every turn.

The checks do not affect the simulation, and do not measure time. Busy loops are caught by
9-timers-rest (tests/sim/world/runtime.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from kvnode.core.base.batch import Family
from kvnode.core.base.local_store import TURN_PAIRS
from kvnode.core.constants import OWN_WRITES_MAX, SETTLING_KEYS_MAX
from kvnode.core.jobs.journal.responder import DECODED_BYTES, READ_BLOCKS
from kvnode.core.keys import StorageKey
from kvnode.core.messages.background import (
    BackgroundRequests,
    BackgroundResponses,
    KeepLosers,
    KeysResponse,
    LogLosers,
)
from kvnode.core.messages.events import (
    ClientOps,
    ConflictsRestored,
    DigestResult,
    Event,
    GetResult,
    Outbox,
    PeerReplies,
    PeerRequests,
    Resume,
)
from kvnode.core.messages.journal import JournalCopy
from kvnode.core.node import Node, Turn
from kvnode.core.ring.topology import Topology
from kvnode.core.settings import Limits
from tests.sim.checks.story import Broken

_SLICE_MAX = 512
"""The maximum number of entries that one scan may return, or one response may list."""
_ENTRIES = 8
"""The entries allowed per operation (in all families), and per partition (for hash trees).

Floors have their own bound, per partition and incarnation, since a reset removes them all.
"""


def items_of(events: Iterable[Event]) -> int:
    """Count the input items in some events: requests, responses, fetched keys and the rest.

    Each losing sibling to log counts as one item, and so does each streamed record.
    """
    count = 0
    for event in events:
        match event:
            case PeerRequests() | PeerReplies():
                count += len(event.writes) + len(event.reads) + len(event.forwards)
            case ClientOps():
                count += len(event.gets) + len(event.puts) + len(event.digests)
            case BackgroundRequests():
                count += len(event.requests)
                # Each losing sibling becomes a log entry, and a record may hold many.
                count += sum(
                    len(query.losers) for query in event.requests if type(query) is LogLosers
                )
                count += sum(
                    len(query.entries) for query in event.requests if type(query) is KeepLosers
                )
            case BackgroundResponses():
                count += len(event.responses)
                count += sum(
                    len(response.records)
                    for response in event.responses
                    if type(response) is KeysResponse
                )
            case Resume():
                count += 1 + len(event.keys)
            case ConflictsRestored():
                count += 1 + len(event.entries)
            case _:
                count += 1
    return count


def copied_blocks(events: Iterable[Event]) -> int:
    """Count the journal blocks in some events, raising `Broken` if one copy has too many.

    A copy ends at `READ_BLOCKS` blocks, or with the block that reaches `DECODED_BYTES`.
    """
    copies = [
        request.blocks
        for event in events
        if type(event) is BackgroundRequests
        for request in event.requests
        if type(request) is JournalCopy
    ]
    for blocks in copies:
        _hold("blocks of a journal copy", len(blocks), READ_BLOCKS)
        size = sum(len(block) for _, block in blocks[:-1])
        _hold("bytes before the last block of a journal copy", size, DECODED_BYTES - 1)
    return sum(map(len, copies))


def vouched_for(events: Iterable[Event], out: Outbox) -> list[StorageKey]:
    """Return the keys for which a turn sent digests to clients."""
    requested = {
        (event.session, each.id): each.key
        for event in events
        if isinstance(event, ClientOps)
        for each in (*event.gets, *event.digests)
    }
    return [
        requested[session, result.id]
        for box in (out.clients, out.held_clients)
        for session, results in box.items()
        for result in results
        if isinstance(result, GetResult | DigestResult) and result.digest
    ]


def check_turn(
    turn: Turn,
    *,
    items: int,
    copied: int,
    waiting: int,
    fetched: int,
    scans: Sequence[int] = (),
    limits: Limits,
    topology: Topology,
    incarnations: int,
) -> None:
    """Check that a turn's work is within bounds, raising `Broken` if not.

    Args:
        turn: The turn's output.
        items: The size of its input (`items_of`).
        copied: The journal blocks in its input (`copied_blocks`). Each allows one entry.
        waiting: The operations in flight, all of which a peer's state change may affect.
        fetched: The number of keys that it fetched.
        scans: The number of entries that each of its scans returned.
        limits: The node's limits.
        topology: The node's topology.
        incarnations: The number of incarnations started so far, over all nodes.
    """
    nodes, out = len(topology.members), turn.out
    work = items + waiting + sum(scans) + 2
    if out.peers or out.held_peers:
        windows = limits.exchange_window + limits.settle_window + limits.hint_window
        sent = sum(map(len, out.peers.values())) + sum(map(len, out.held_peers.values()))
        _hold("messages sent", sent, 2 * nodes * work + windows)
    if out.clients or out.held_clients:
        answers = sum(map(len, (*out.clients.values(), *out.held_clients.values())))
        _hold("answers given", answers, work)
    if turn.batch.changes:
        node_clock = sum(family is Family.FLOORS for family, _, _ in turn.batch.changes)
        entries = len(turn.batch.changes) - node_clock
        _hold("entries written", entries, _ENTRIES * (work + topology.partitions) + copied)
        _hold("floors written", node_clock, (1 + incarnations) * topology.partitions)
    if fetched:
        _hold("keys fetched", fetched, 2 * items * nodes + _SLICE_MAX)
    if scans:
        # The task that fills the turn may still read a page, and the two edges of a tree check.
        _hold("entries scanned", sum(scans), TURN_PAIRS + 3 * _SLICE_MAX)
        _hold("entries of a slice", max(scans), _SLICE_MAX)


def check_queues(incarnation: Node, *, nodes: int, seed: int) -> None:
    """Check a node's queues between turns, raising `Broken` if one exceeds its limit."""
    limits, upkeep = incarnation.limits, incarnation.background
    in_hints = sum([ledger.bytes for ledger in incarnation.hints.ledgers.values()])
    for what, size, bound in (
        ("operations", incarnation.coordinator.in_flight, limits.operations_in_flight),
        ("bytes of hints", in_hints, limits.hint_bytes),
        ("hints under way", incarnation.handoff.in_flight, limits.hint_window * nodes),
        ("keys under repair", upkeep.schedule.repairer.window.admitted, limits.exchange_window),
        ("conflicts that are settled", upkeep.settler.in_flight, limits.settle_window),
        ("conflicts watched", len(upkeep.settler._agreed), SETTLING_KEYS_MAX),
        ("own writes", len(incarnation.fallback._last_own), OWN_WRITES_MAX),
        (
            "bytes of the conflict log",
            incarnation.replica.conflicts.bytes,
            limits.conflict_log_bytes,
        ),
    ):
        if size > bound:
            text = (
                f"node {incarnation.replica.number} holds {size:,} {what}, the bound is {bound:,}"
            )
            raise Broken("9-within-bounds", f"seed {seed}: {text}")


def _hold(what: str, count: int, bound: int) -> None:
    if count > bound:
        raise Broken("9-turns-are-bounded", f"{count:,} {what} in one turn, the bound is {bound:,}")
