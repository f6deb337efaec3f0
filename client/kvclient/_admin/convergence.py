"""Combines the nodes' reports into one report on whether the replicas have converged.

A cluster has converged only if every member responded, no hint is pending, no partition is unproven
(possibly missing acknowledged writes) or lacks a replica that a member could hold, and the
replicas of each partition have the same Merkle root. The report names everything that is
outstanding, and where.

Nodes respond at slightly different times, so while clients write, a difference may only be a write
in flight.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from kvclient._routing.router import Topology
from kvproto import kv_pb2 as pb
from kvproto.text.formatting import listed

_SHOWN = 4
"""The number of names that a message lists before it ends with "and 20 more"."""


@dataclass(frozen=True, slots=True)
class HintLedger:
    """The hints that one node stores for one other node.

    Attributes:
        owner: The id of the node for which the hints are stored.
        pending: The number of hints that have not been delivered.
        bytes: The size of the pending hints.
        oldest_ms: When the oldest pending hint was stored, in ms since 1970; 0 if there is none.
        delivered: Hints delivered since the storing node started.
        dropped: Hints discarded since the storing node started, by reason.
        refused: Writes refused since then because the hint store was full. They went to another
            node, or failed.
    """

    owner: str
    pending: int
    bytes: int
    oldest_ms: int
    delivered: int
    dropped: Mapping[str, int]
    refused: int


@dataclass(frozen=True, slots=True)
class Difference:
    """A partition whose replicas hold different data.

    Attributes:
        partition: The partition's number.
        n: The replication factor of the keyspaces whose records differ.
        parties: The node ids of the replicas, grouped so that equal replicas are together.
    """

    partition: int
    n: int
    parties: tuple[tuple[str, ...], ...]

    def __str__(self) -> str:
        return f"{self.partition} ({' | '.join(', '.join(party) for party in self.parties)})"


@dataclass(frozen=True, slots=True, kw_only=True)
class Convergence:
    """The reasons why the replicas have not converged. All attributes are empty once they have.

    Attributes:
        silent: The members that did not respond.
        hints: For each node, the number of pending hints by target node.
        differing: The partitions whose replicas hold different records.
        unproven: For each node, the partitions in which it may be missing acknowledged writes.
        rebuilding: For each node, the partitions whose Merkle trees are being rebuilt and cannot be
            compared yet.
        epochs: Each node's topology epoch, if any differs from the client's.
        under_replicated: The partitions with fewer replicas than the members could hold. After a
            node was lost or n was raised, they remain until rebalancing has created the replicas.
    """

    silent: tuple[str, ...] = ()
    hints: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    differing: tuple[Difference, ...] = ()
    unproven: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    rebuilding: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    epochs: Mapping[str, int] = field(default_factory=dict)
    under_replicated: tuple[int, ...] = ()

    @property
    def is_reached(self) -> bool:
        """Whether the replicas have converged."""
        return not any(self._parts())

    @property
    def pending_hints(self) -> int:
        """The total number of pending hints on all nodes."""
        return sum(count for kept in self.hints.values() for count in kept.values())

    def __str__(self) -> str:
        parts = [part for part in self._parts() if part]
        return "; ".join(parts) if parts else "nothing is outstanding"

    def _parts(self) -> Iterator[str]:
        if self.silent:
            yield f"no answer from {listed(self.silent, _SHOWN)}"
        if self.epochs:
            yield (
                "nodes have different topology versions (epochs): "
                f"{listed([f'{n} has {e}' for n, e in self.epochs.items()], _SHOWN)}"
            )
        for node, kept in self.hints.items():
            counts = (f"{n:,} for {owner}" for owner, n in kept.items())
            yield f"{node} has undelivered hints: {listed(counts, _SHOWN)}"
        if self.differing:
            yield f"{_count(self.differing, 'differ')}: {listed(map(str, self.differing), _SHOWN)}"
        for node, partitions in self.unproven.items():
            yield f"{node} is still catching up on missed writes in {_count(partitions)}"
        for node, partitions in self.rebuilding.items():
            yield f"{node} is rebuilding the Merkle trees of {_count(partitions)}"
        if self.under_replicated:
            yield (
                f"replicas of {_count(self.under_replicated)} are missing until rebalancing "
                "creates them: if it was paused or cancelled, run `kvnode transfers --resume`"
            )


def ledger_of(message: pb.HintLedger) -> HintLedger:
    """Convert a node's hint statistics from protobuf to a `HintLedger`."""
    return HintLedger(
        message.owner,
        message.pending,
        message.bytes,
        message.oldest_ms,
        message.delivered,
        {each.why: each.count for each in message.dropped},
        message.refused,
    )


def outstanding(topology: Topology, answers: Mapping[str, pb.Convergence | None]) -> Convergence:
    """Build the convergence report from each member's response (None if it did not respond)."""
    responses = {node: answer for node, answer in answers.items() if answer is not None}
    epochs = {node: answer.epoch for node, answer in responses.items()}
    pending = {
        node: {each.owner: each.pending for each in answer.hints if each.pending}
        for node, answer in responses.items()
    }
    return Convergence(
        silent=tuple(node for node in answers if node not in responses),
        hints={node: kept for node, kept in pending.items() if kept},
        differing=tuple(_differences(topology, responses)),
        unproven={node: tuple(a.unproven) for node, a in responses.items() if a.unproven},
        rebuilding={node: tuple(a.unknown) for node, a in responses.items() if a.unknown},
        epochs=epochs if {*epochs.values()} - {topology.epoch} else {},
        under_replicated=tuple(sorted({p for a in responses.values() for p in a.under_replicated})),
    )


def _differences(
    topology: Topology, responses: Mapping[str, pb.Convergence]
) -> Iterator[Difference]:
    for partition, n, groups in replica_groups(topology, responses):
        if len(groups) > 1 or None in groups:
            yield Difference(partition, n, tuple(map(tuple, groups.values())))


def replica_groups(
    topology: Topology, responses: Mapping[str, pb.Convergence]
) -> Iterator[tuple[int, int, dict[int | None, list[str]]]]:
    """Yield each partition and n, with the responding replicas grouped by their Merkle roots."""
    names = {member.number: member.id for member in topology.members}
    roots = {node: _roots(answer) for node, answer in responses.items()}
    unknown = {node: frozenset(answer.unknown) for node, answer in responses.items()}
    for n in sorted({keyspace.n for keyspace in topology.keyspaces.values()}):
        for partition, walk in enumerate(topology.walks):
            parties: dict[int | None, list[str]] = {}
            for node in (names[number] for number in walk[:n] if number in names):
                if node in responses and partition not in unknown[node]:
                    # A replica that reports no Merkle root for the partition is using a different
                    # topology.
                    parties.setdefault(roots[node].get((partition, n)), []).append(node)
            yield partition, n, parties


def _roots(answer: pb.Convergence) -> dict[tuple[int, int], int]:
    return dict(zip(zip(answer.partition, answer.n, strict=False), answer.root, strict=False))


def _count(partitions: Sequence[object], verb: str = "") -> str:
    noun = "partition" if len(partitions) == 1 else "partitions"
    ending = "s" if verb and len(partitions) == 1 else ""
    return f"{len(partitions):,} {noun} {verb}{ending}".rstrip()
