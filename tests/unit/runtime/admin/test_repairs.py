"""The calls for convergence, repair and tombstone diagnostics."""

from __future__ import annotations

from typing import Any

import grpc
import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import Partition, encode_key, partition_of_key
from kvnode.core.messages.background import RootsRequest
from kvnode.core.messages.events import PeerUp
from kvnode.core.node import Node
from kvnode.core.ring.topology import Keyspace
from kvnode.core.typed_keys import KeyType
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.paxos_note import PaxosNote, encode_paxos_note, make_ballot
from kvnode.core.versions.record import encode
from kvnode.core.versions.types.counter import COUNTER, CounterBase, CounterState, WriterTotal
from kvnode.core.versions.types.header import Header
from kvnode.runtime.admin.convergence import ConvergenceCalls
from kvnode.runtime.admin.repairs import RepairCalls
from kvnode.runtime.clock import now_us, wall_ms
from kvnode.storage.port import ReadFailure
from kvproto import kv_pb2
from kvproto.policy.counter_writers import first_writer_id
from tests.support.core.host import Host
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.support.fakes.grpc_context import Aborted
from tests.unit.core.builders import KEY, WALL_MS, dot, record, tombstone, topology, version
from tests.unit.runtime.admin.builders import ask, keep
from tests.unit.runtime.builders import node, validator

P = Partition(partition_of_key(KEY, 4))


class Desk:
    """The repair handlers of one node in a three-node cluster, without a server."""

    def __init__(self, served: Node | None = None) -> None:
        self.node = served or node()
        self.engine = FaultyEngine()
        self.wakes = 0
        self.why_blocked = ""
        known = validator(self.node.topology)
        care = ConvergenceCalls(self.node, known, node_id="n1")
        self.standing = RepairCalls(
            self.node,
            known,
            self.engine,
            care,
            node_id="n1",
            wake=self._wake,
            why_blocked=lambda: self.why_blocked,
        )

    def _wake(self) -> None:
        self.wakes += 1

    def unary(self) -> Any:
        return self.standing.unary()

    def ask(self, method: str, request: Any, answer: Any) -> Any:
        return ask(self, method, request, answer)  # type: ignore[arg-type]

    def convergence(self, *, kick: bool = False) -> kv_pb2.Convergence:
        request = kv_pb2.GetConvergenceRequest(kick=kick)
        answer: kv_pb2.Convergence = self.ask("GetConvergence", request, kv_pb2.Convergence)
        return answer

    def why(self, key: bytes = b"k", keyspace: str = "") -> kv_pb2.WhyNotReapedResponse:
        request = kv_pb2.WhyNotReapedRequest(key=key, keyspace=keyspace)
        answer: kv_pb2.WhyNotReapedResponse = self.ask(
            "WhyNotReaped", request, kv_pb2.WhyNotReapedResponse
        )
        return answer

    def hold(self, state: Record) -> None:
        batch = WriteBatch()
        batch.put(Family.RECORDS, KEY, encode(KEY, state))
        self.engine.write(batch)


# ---- convergence -------------------------------------------------------------------------------


def test_each_owned_partition_has_a_merkle_root_per_replication_factor() -> None:
    spaces = [Keyspace(name="default"), Keyspace(name="two", n=2, r=1, w=1)]
    desk = Desk(node(topology(3, keyspaces=spaces)))
    reported = desk.convergence()
    rows = list(zip(reported.partition, reported.n, reported.root, strict=True))
    owners = desk.node.topology.owner_numbers
    assert [(p, n) for p, n, _ in rows] == [
        (p, n) for n in (2, 3) for p, row in enumerate(owners) if 1 in row[:n]
    ]
    assert {root for _, _, root in rows} == {0}


def test_a_record_changes_the_root_of_its_partition_alone() -> None:
    desk = Desk()
    desk.node.background.holdings.trees.note(KEY, None, encode(KEY, record(version("a1"))))
    reported = desk.convergence()
    changed = [p for p, root in zip(reported.partition, reported.root, strict=True) if root]
    assert changed == [P]


def test_convergence_reports_pending_hints_unproven_partitions_and_unknown_trees() -> None:
    desk = Desk()
    keep(desk.node, 2)
    desk.node.hints.ledgers[3] = type(desk.node.hints.ledgers[2])(delivered=9)
    desk.node.background.holdings.proofs.mark_unproven([Partition(3)])
    desk.node.background.holdings.trees.mark_unknown(Partition(5))
    reported = desk.convergence()
    assert [(each.owner, each.pending) for each in reported.hints] == [("n2", 1)]
    assert list(reported.unproven) == [3]
    assert list(reported.unknown) == [5]
    assert 5 not in reported.partition


def test_convergence_starts_anti_entropy_only_with_kick() -> None:
    host = Host(1, topology())
    desk = Desk(host.node)
    host.turn(PeerUp(2), now=now_us())
    desk.convergence()
    assert desk.wakes == 0
    desk.convergence(kick=True)
    assert desk.wakes == 1
    out = host.turn(now=now_us()).out
    assert RootsRequest in map(type, out.held_peers[2])  # The round starts ahead of its schedule.


# ---- repair ------------------------------------------------------------------------------------


def test_repair_can_be_started_queried_and_cancelled() -> None:
    desk = Desk()
    none = desk.ask("GetRepair", kv_pb2.GetRepairRequest(), kv_pb2.Repair)
    assert (none.node, none.state, len(none.lines)) == ("n1", "none", 0)
    desk.node.coordinator.on_peer_up(2)
    begun = desk.ask("StartRepair", kv_pb2.StartRepairRequest(partitions=[P]), kv_pb2.Repair)
    assert begun.state == "running"
    assert begun.began_ms > 0
    assert [(x.partition, x.peer, x.state) for x in begun.lines] == [
        (P, "n2", "waiting"),
        (P, "n3", "unreached"),
    ]
    ended = desk.ask("CancelRepair", kv_pb2.CancelRepairRequest(), kv_pb2.Repair)
    assert ended.state == "cancelled"
    assert ended.ended_ms >= begun.began_ms


def test_repair_of_an_invalid_partition_is_rejected_with_the_valid_range() -> None:
    with pytest.raises(Aborted, match="partition must be 0 to 15, got 16"):
        Desk().ask("StartRepair", kv_pb2.StartRepairRequest(partitions=[16]), kv_pb2.Repair)


def test_a_node_with_a_stalled_disk_says_so_and_does_not_report_convergence() -> None:
    desk = Desk()
    desk.why_blocked = why = "a disk sync does not complete"
    assert desk.ask("GetRepair", kv_pb2.GetRepairRequest(), kv_pb2.Repair).why_blocked == why
    with pytest.raises(Aborted, match=why):
        desk.convergence()


# ---- why not reaped ----------------------------------------------------------------------------


def test_absent_key_has_no_tombstone() -> None:
    reported = Desk().why()
    assert (reported.node, reported.owner, reported.state) == ("n1", True, "none")


def test_a_key_with_a_value_has_nothing_to_reap() -> None:
    desk = Desk()
    desk.hold(record(version("a1"), tombstone("b1")))
    assert desk.why().state == "value"


def test_a_deleted_counter_reports_what_its_cleanup_waits_for() -> None:
    desk = Desk()
    count = CounterState().add(first_writer_id(wall_ms() + 3_600_000), WriterTotal(1, 1))
    desk.hold(record(version("a1", COUNTER.encode(count), type_tag=COUNTER.tag)))
    assert desk.why().state == "value"
    count = count.put(CounterBase(1, bytes(16), None))
    desk.hold(record(version("a1", COUNTER.encode(count), type_tag=COUNTER.tag)))
    reported = desk.why()
    assert reported.state == "counter"
    writer, *members = reported.waits_for
    assert writer.why.startswith("a client may still increment it: cleanup is due in 3,")
    assert [(one.node, one.why) for one in members] == [("n2", "it is down"), ("n3", "it is down")]


def test_a_deleted_typed_key_reports_what_its_sweep_waits_for() -> None:
    desk = Desk()
    state = CounterState(header=Header(created=1, key_type=KeyType.SET))
    desk.hold(record(version("a1", COUNTER.encode(state), type_tag=COUNTER.tag)))
    assert desk.why().state == "value"
    state = state.put(CounterBase(2, bytes(16), None))
    desk.hold(record(version("a1", COUNTER.encode(state), type_tag=COUNTER.tag)))
    reported = desk.why()
    assert reported.state == "typed"
    assert [one.why for one in reported.waits_for] == ["it is down", "it is down"]


def test_non_replica_reports_that_it_does_not_own_the_key() -> None:
    cluster = topology(5)
    stranger = next(n for n in range(1, 6) if n not in cluster.owner_numbers[P][:3])
    reported = Desk(node(cluster, number=stranger)).why()
    assert (reported.owner, reported.state) == (False, "")


def test_tombstone_waits_for_replicas_without_a_recent_exchange() -> None:
    desk = Desk()
    desk.hold(record(tombstone("a3")))
    reported = desk.why()
    assert reported.state == "waits"
    waits = {each.node: (each.why, list(each.lacks)) for each in reported.waits_for}
    assert waits["n1"] == (
        "it was missing writes at the last anti-entropy exchange",
        [f"{dot('a3').actor:016x}:3 (at 0)"],
    )
    assert (
        waits["n2"]
        == waits["n3"]
        == ("no anti-entropy exchange with it since the last topology change", [])
    )


def test_tombstone_of_a_conditional_write_is_reported_as_waiting_for_exchanges() -> None:
    desk = Desk()
    note = encode_paxos_note(PaxosNote(make_ballot(1, 1, 9), 0, b""))
    desk.hold(record(tombstone("a1", extension=note)))
    desk.node.replica.node_clock.add(P, dot("a1"))
    waits = {each.node: each.why for each in desk.why().waits_for}
    assert waits["n1"].startswith("the key was written conditionally")


def test_unproven_replica_is_reported_as_blocking_the_tombstone() -> None:
    desk = Desk()
    desk.hold(record(tombstone("a1")))
    desk.node.background.holdings.node_clock.add(P, dot("a1"))
    assert {each.node for each in desk.why().waits_for} == {"n2", "n3"}
    desk.node.background.holdings.proofs.mark_unproven([P])
    assert [(e.node, e.why) for e in desk.why().waits_for if e.node == "n1"] == [("n1", "unproven")]


def test_an_expiry_or_a_delete_within_the_skew_of_clocks_is_too_recent() -> None:
    desk = Desk()
    now_ms = wall_ms()
    for recent in (version("a1", expires_ms=now_ms), tombstone("a1", ms=now_ms - WALL_MS)):
        desk.hold(record(recent))
        assert desk.why().state == "recent"


@pytest.mark.parametrize("how", ["damaged", "failed"])
def test_unreadable_record_is_reported_as_unreadable(
    how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    desk = Desk()
    found: Any = b"\xff" if how == "damaged" else ReadFailure("injected")
    monkeypatch.setattr(desk.engine, "multi_get", lambda *_: [found])
    assert desk.why().state == "unreadable"


def test_wrong_keys_and_keyspaces_are_refused() -> None:
    for key, keyspace, code in (
        (b"", "", grpc.StatusCode.INVALID_ARGUMENT),
        (b"k" * 4_097, "", grpc.StatusCode.INVALID_ARGUMENT),
        (b"k", "nowhere", grpc.StatusCode.NOT_FOUND),
    ):
        with pytest.raises(Aborted) as ended:
            Desk().why(key, keyspace)
        assert ended.value.args[0] is code


def test_metrics_report_anti_entropy_state() -> None:
    desk = Desk()
    desk.node.background.holdings.proofs.mark_unproven([P])
    shown = {name: value for _, name, _, value in desk.standing.metrics()}
    assert shown["partitions_unproven"] == 1
    assert shown["exchanges_under_way"] == shown["exchanges"] == shown["reaped"] == 0


def test_shared_test_key_is_k_in_the_default_keyspace() -> None:
    assert encode_key("default", b"k") == KEY
