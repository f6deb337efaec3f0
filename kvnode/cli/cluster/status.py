"""`status`, `ring`: what the cluster looks like.

Decides what is put together from the answers of all nodes and from what this machine knows of their
processes. Laws: every member is listed however many are dead; the JSON form keeps its fields. Held
by tests/unit/cli/cluster/test_status.py. Leaves out the ring's picture:
kvnode/cli/cluster/ring_picture.py.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, replace

from kvclient._admin.transfers import Transfers, transfers_of
from kvnode.cli import ask, terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster import ring_picture, target
from kvnode.cli.cluster.job_warnings import JobWarnings
from kvnode.cli.cluster.local import LocalCluster
from kvnode.cli.errors import CommandError
from kvproto import kv_pb2

STARTING_S = 10.0
"""A process this young that nobody answers for is starting; an older one is suspect."""
_COLUMNS = (
    "node", "address", "pid", "state", "epoch", "records", "disk", "conflicts", "hints", "unproven",
    "version",
)  # fmt: skip
"""hints: kept there for other nodes. unproven: partitions of which its answers do not count."""
_STATES = {
    "down": "nothing runs there; on this machine `kvnode start ID` starts it again",
    "starting": "its process is there, and does not answer yet",
    "suspect": "it does not answer, though its process is there, or no other node hears it",
    "unproven": "it may lack writes, and does not count in reads until compared with the others",
}
"""What is to be known of a node that is not up."""
_TOLD = {"up", "starting", "refusing", "unproven"}
"""States that a node may say that it is in, and is believed."""
_RIGHT = "pid,epoch,records,disk,conflicts,hints,unproven"


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """What is known of one member."""

    id: str
    address: str
    pid: int | None
    state: str
    """up | starting | refusing | suspect | down | unproven."""
    status: kv_pb2.Status | None
    """What it says itself."""
    why: str = ""
    """It takes no requests, as far as it says so."""

    def as_json(self) -> dict[str, object]:
        """Return its entry in `status --json`; null is what only it could tell."""
        said = self.status
        return {
            "id": self.id,
            "address": self.address,
            "pid": self.pid,
            "state": self.state,
            "why": self.why or None,
            "epoch": None if said is None else said.epoch,
            "records": None if said is None else said.records,
            "bytes": None if said is None else said.bytes,
            "open_conflicts": None if said is None else said.open_conflicts,
            "pending_hints": None if said is None else said.pending_hints,
            "unproven_partitions": None if said is None else said.unproven_partitions,
            "incarnation": None if said is None else f"{said.incarnation:016x}",
            "version": None if said is None else said.version,
            "peers": None if said is None else {peer.node: peer.state for peer in said.peers},
            "failed_jobs": None if said is None else [*map(_job_as_json, said.failed_jobs)],
        }

    def as_row(self) -> list[str]:
        """Return its row of the table."""
        said = self.status
        known = ["-"] * 7
        if said is not None:
            counts = (said.open_conflicts, said.pending_hints, said.unproven_partitions)
            records = terminal.count(said.records)
            known = [str(said.epoch), records, terminal.size(said.bytes)]
            known += [*map(terminal.count, counts), said.version]
        return [self.id, self.address, str(self.pid or "-"), self.state, *known]


def _job_as_json(failed: kv_pb2.FailedJob) -> dict[str, object]:
    return {
        "job": failed.job,
        "failures": failed.failures,
        "paused_ms": failed.paused_ms,
        "error": failed.error,
    }


# ---- status ----------------------------------------------------------------------------------


def status(arguments: Arguments) -> int:
    """Show every node."""
    name, nodes = _by_seeds(arguments) if arguments.seeds else _by_folder(arguments)
    nodes = doubted(nodes)
    epoch = max((node.status.epoch for node in nodes if node.status), default=None)
    moving = _transfers(nodes)
    if arguments.json:
        listed = [node.as_json() for node in nodes]
        told = {"cluster": name, "epoch": epoch, "nodes": listed, "transfers": _counts(moving)}
        print(json.dumps(told, indent=2))
        return 0
    rows = [node.as_row() for node in nodes]
    terminal.table(_COLUMNS, rows, right=_RIGHT, spare="epoch,pid,unproven,hints,conflicts")
    if terminal.is_terminal():
        up = sum(node.state == "up" for node in nodes)
        print(f"\ncluster {name}: {up} of {terminal.count(len(nodes), 'node')} up")
        for note in notes(nodes):
            print(note)
        if moving and not moving.is_over:
            print(f"copies on their way to other nodes: {moving}")
    JobWarnings().show(node.status for node in nodes if node.status is not None)
    return 0


def _transfers(nodes: Sequence[Node]) -> Transfers | None:
    """Return what moves, as the nodes say that answer; None: nobody does."""
    known = ask.topology(node.address for node in nodes if node.status)
    return None if known is None else transfers_of(known)


def _counts(moving: Transfers | None) -> dict[str, object] | None:
    if moving is None:
        return None
    return {
        "moving": moving.under_way,
        "waiting": len(moving.partitions) - moving.under_way,
        "copies": moving.copies,
        "paused": moving.is_paused,
        "joining": moving.joining,
        "leaving": moving.leaving,
    }


def notes(nodes: Sequence[Node]) -> list[str]:
    """Return what the table shows and does not explain, a line each."""
    lines = []
    for state, why in _STATES.items():
        if found := [node.id for node in nodes if node.state == state]:
            lines.append(f"{state} ({', '.join(found)}): {why}")
    lines += [f"{node.id} takes no requests: {node.why}" for node in nodes if node.why]
    if hints := sum(node.status.pending_hints for node in nodes if node.status):
        what = terminal.count(hints, "write")
        lines.append(f"hints: {what} kept for nodes that were away; `kvnode hints` says for whom")
    return lines


def _by_folder(arguments: Arguments) -> tuple[str, list[Node]]:
    cluster = LocalCluster.open(arguments.data)
    answers, own = ask.statuses(cluster.addresses), target.own_id(arguments.data)
    is_copy = (
        any(isinstance(said, kv_pb2.Status) for said in answers.values()) and cluster.is_copy()
    )
    nodes = []
    for node in cluster.nodes.values():
        said = answers[node.address]
        is_foreign = own and isinstance(said, kv_pb2.Status) and said.cluster_id not in (b"", own)
        if is_foreign or is_copy:
            said = ask.REFUSED  # nothing of ours listens there: who answers lives elsewhere
        status = said if isinstance(said, kv_pb2.Status) and said.node == node.id else None
        running = node.process()
        pid = running.pid if running else (status.pid if status else None)
        state = "down" if pid is None else judged(said, running.age_s() if running else 0.0)
        why = status.why if status else ""
        if running and said == ask.REFUSED and (why := node.why_not_ready() or ""):
            state = "starting"  # for long, perhaps: it opens its port last
        nodes.append(
            Node(id=node.id, address=node.address, pid=pid, state=state, status=status, why=why)
        )
    return cluster.name, nodes


def _by_seeds(arguments: Arguments) -> tuple[str, list[Node]]:
    known = ask.topology(arguments.seeds)
    if known is None:
        raise CommandError(target.nobody(arguments.seeds, arguments))
    answers = ask.statuses(member.address for member in known.members)
    nodes = []
    for member in known.members:
        said = answers[member.address]
        if isinstance(said, kv_pb2.Status) and said.cluster_id not in (b"", known.cluster_id):
            said = ask.REFUSED  # a node of another cluster has the member's address
        status = said if isinstance(said, kv_pb2.Status) else None
        state = "down" if said == ask.REFUSED else judged(said, STARTING_S)
        pid, why = (status.pid, status.why) if status else (None, "")
        nodes.append(
            Node(id=member.id, address=member.address, pid=pid, state=state, status=status, why=why)
        )
    return known.name, nodes


def judged(said: kv_pb2.Status | str, age_s: float) -> str:
    """Return the state of a node whose process lives, from what it says or why it does not."""
    if isinstance(said, kv_pb2.Status):
        return said.state if said.state in _TOLD else "suspect"
    return "starting" if said == ask.REFUSED and age_s < STARTING_S else "suspect"


def doubted(nodes: Sequence[Node]) -> list[Node]:
    """Return the nodes; one that says that it is up, and that no other hears, is suspect.

    Said by one other node alone it may as well be that one's fault.
    """
    told: dict[str, list[str]] = {node.id: [] for node in nodes}
    for node in nodes:
        for peer in node.status.peers if node.status is not None else ():
            told.setdefault(peer.node, []).append(peer.state)
    return [
        replace(node, state="suspect")
        if node.state == "up" and len(told[node.id]) > 1 and set(told[node.id]) == {"down"}
        else node
        for node in nodes
    ]


# ---- ring ------------------------------------------------------------------------------------


def ring(arguments: Arguments) -> int:
    """Show who owns which part of the hash space."""
    known = target.topology(arguments)
    ring_picture.show(ring_picture.ring_of(known))
    return 0
