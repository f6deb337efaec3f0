"""How the nodes' responses are combined into a convergence report."""

from __future__ import annotations

import pytest

from kvclient._admin.convergence import Difference, outstanding
from kvclient._admin.write_barrier import WriteBarrier
from kvclient._routing.router import KeyspaceSettings, Member, Topology
from kvproto import kv_pb2 as pb

WALKS = ((1, 2, 3), (2, 3, 1))
NODES = ("n1", "n2", "n3")


def topology(*ns: int) -> Topology:
    return Topology(
        cluster_id=b"c" * 16,
        name="test",
        epoch=1,
        partitions=len(WALKS),
        members=tuple(Member(f"n{i}", i, f"h:{i}") for i in (1, 2, 3)),
        keyspaces={f"k{n}": KeyspaceSettings(f"k{n}", n, r=1, w=1) for n in ns or (3,)},
        walks=WALKS,
    )


def response(node: str, *roots: tuple[int, int, int], **more: object) -> pb.Convergence:
    """Return a node's convergence response. Each root is (partition, n, root)."""
    partition, n, root = zip(*roots, strict=True) if roots else ((), (), ())
    return pb.Convergence(
        node=node, epoch=1, partition=partition, n=n, root=root, **more  # type: ignore[arg-type]
    )  # fmt: skip


def equal_responses(**more: pb.Convergence | None) -> dict[str, pb.Convergence | None]:
    """Return equal responses from three nodes, overridden by the keyword arguments."""
    answers: dict[str, pb.Convergence | None] = {}
    answers |= {node: response(node, (0, 3, 10), (1, 3, 11)) for node in NODES}
    return answers | more


def test_equal_replicas_without_hints_have_converged() -> None:
    found = outstanding(topology(), equal_responses())
    assert found.is_reached
    assert str(found) == "nothing is outstanding"


def test_a_differing_root_is_reported_with_its_partition_and_replica_groups() -> None:
    found = outstanding(topology(), equal_responses(n2=response("n2", (0, 3, 10), (1, 3, 99))))
    assert not found.is_reached
    assert found.differing == (Difference(1, 3, (("n2",), ("n3", "n1"))),)
    assert str(found) == "1 partition differs: 1 (n2 | n3, n1)"


def test_only_the_first_n_replicas_of_a_partition_are_compared() -> None:
    # With n=2 the third node of a preference list is not a replica, and reports no root.
    two = {
        "n1": response("n1", (0, 2, 5), (0, 3, 7), (1, 3, 8)),
        "n2": response("n2", (0, 2, 5), (0, 3, 7), (1, 2, 6), (1, 3, 8)),
        "n3": response("n3", (0, 3, 7), (1, 2, 6), (1, 3, 8)),
    }
    assert outstanding(topology(2, 3), two).is_reached


def test_trees_of_different_replication_factors_are_compared_separately() -> None:
    answers = {
        "n1": response("n1", (0, 2, 5), (0, 3, 7), (1, 3, 8)),
        "n2": response("n2", (0, 2, 4), (0, 3, 7), (1, 2, 6), (1, 3, 8)),
        "n3": response("n3", (0, 3, 7), (1, 2, 6), (1, 3, 8)),
    }
    found = outstanding(topology(2, 3), answers)
    assert found.differing == (Difference(0, 2, (("n1",), ("n2",))),)


def test_an_unresponsive_node_is_reported_and_the_others_are_still_compared() -> None:
    found = outstanding(topology(), equal_responses(n1=None))
    assert found.silent == ("n1",)
    assert found.differing == ()
    assert str(found) == "no answer from n1"


def test_a_replica_that_reports_no_root_counts_as_differing() -> None:
    found = outstanding(topology(), equal_responses(n3=response("n3", (0, 3, 10))))
    assert [each.partition for each in found.differing] == [1]


def test_pending_hints_are_reported_by_storing_node_and_target() -> None:
    kept = [pb.HintLedger(owner="n2", pending=1_200), pb.HintLedger(owner="n3", delivered=9)]
    found = outstanding(
        topology(), equal_responses(n1=response("n1", (0, 3, 10), (1, 3, 11), hints=kept))
    )
    assert found.hints == {"n1": {"n2": 1_200}}
    assert found.pending_hints == 1_200
    assert str(found) == "n1 has undelivered hints: 1,200 for n2"


@pytest.mark.parametrize(
    ("more", "text"),
    [
        ({"unproven": [0, 1]}, "n2 is still catching up on missed writes in 2 partitions"),
        ({"unknown": [1]}, "n2 is rebuilding the Merkle trees of 1 partition"),
    ],
)
def test_unproven_or_rebuilding_partitions_prevent_convergence(
    more: dict[str, list[int]], text: str
) -> None:
    answers = equal_responses(n2=response("n2", (0, 3, 10), (1, 3, 11), **more))
    found = outstanding(topology(), answers)
    assert not found.is_reached
    assert str(found) == text


def test_equal_replicas_have_not_converged_while_another_is_yet_to_be_created() -> None:
    reports = {node: response(node, (0, 3, 10), (1, 3, 11), under_replicated=[1]) for node in NODES}
    found = outstanding(topology(), reports)
    assert (found.is_reached, found.under_replicated) == (False, (1,))


def test_a_tree_that_is_being_rebuilt_is_not_compared() -> None:
    found = outstanding(topology(), equal_responses(n2=response("n2", (0, 3, 10), unknown=[1])))
    assert found.differing == ()
    assert found.rebuilding == {"n2": (1,)}


def test_nodes_with_different_epochs_have_not_converged() -> None:
    other = response("n3", (0, 3, 10), (1, 3, 11))
    other.epoch = 2
    found = outstanding(topology(), equal_responses(n3=other))
    assert found.epochs == {"n1": 1, "n2": 1, "n3": 2}
    assert not found.is_reached


def test_a_long_list_of_partitions_is_abbreviated_with_a_count() -> None:
    wide = Topology(
        cluster_id=b"c" * 16, name="wide", epoch=1, partitions=64,
        members=topology().members, keyspaces=topology().keyspaces, walks=((1, 2),) * 64,
    )  # fmt: skip
    one = response("n1", *((p, 3, 1) for p in range(64)))
    two = response("n2", *((p, 3, 2) for p in range(64)))
    found = outstanding(wide, {"n1": one, "n2": two})
    assert len(found.differing) == 64
    assert str(found).startswith("64 partitions differ: 0 (n1 | n2), 1 (n1 | n2), ")
    assert str(found).endswith(" and 60 more")


def is_passed(barrier, *, busy=(0, 1), **on_n1):
    """Give a barrier a poll in which n1 differs from the others in the `busy` partitions."""
    roots = [(each, 3, 99 if each in busy else 10 + each) for each in (0, 1)]
    answers = equal_responses(n1=response("n1", *roots, **on_n1))
    return barrier.outstanding(topology(), answers).is_reached


def test_a_barrier_passes_once_each_partition_was_equal_in_some_poll():
    barrier = WriteBarrier()
    assert [is_passed(barrier, busy=[each]) for each in (0, 0, 0, 1)] == [False] * 3 + [True]


def test_a_barrier_forgets_equal_partitions_when_a_node_restarts():
    barrier = WriteBarrier()
    assert not any(is_passed(barrier, busy=[0]) for _ in range(3))
    assert not any(is_passed(barrier, busy=[1], incarnation=2) for _ in range(3))


@pytest.mark.parametrize(("began_us", "passes"), [((6, 6), True), ((6, 4), False), ((6,), False)])
def test_a_barrier_needs_later_comparisons_of_all_replicas_that_never_agree(began_us, passes):
    barrier = WriteBarrier()
    assert not any(is_passed(barrier, now_us=5) for _ in range(2))
    compared = [pb.Comparison(peer=peer, began_us=at) for peer, at in enumerate(began_us, 2)]
    assert is_passed(barrier, busy=[0], now_us=9, comparisons=compared) == passes


def test_a_barrier_waits_for_earlier_hints_and_counts_only_roots_after_their_delivery():
    def hints(oldest_ms, newest_ms):
        return [pb.HintLedger(owner="n2", pending=2, oldest_ms=oldest_ms, newest_ms=newest_ms)]

    barrier = WriteBarrier()
    assert not is_passed(barrier, busy=[], hints=hints(1_000, 2_000))
    assert not is_passed(barrier, busy=[], hints=hints(2_000, 3_000))
    assert not any(is_passed(barrier, busy=[0], hints=hints(3_000, 4_000)) for _ in range(3))
    assert is_passed(barrier, busy=[1], hints=hints(3_000, 4_000))
