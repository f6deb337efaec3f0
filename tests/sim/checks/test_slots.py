"""Quorum slots: in each attempt, a replica and its fallback nodes together fill one slot."""

from __future__ import annotations

from kvnode.core.keys import encode_key
from kvnode.core.messages.events import ClientWrite, Instant, ReplicaWrite, WriteKind
from kvnode.core.ring.topology import Keyspace
from kvnode.core.versions.dvvset import NOTHING_SEEN
from kvnode.core.versions.record import Encoded, encode
from kvnode.core.writes.put import Put
from tests.sim.checks.slots import Slots
from tests.unit.core.builders import record, stamp, version, write_id

NAME = encode_key("default", b"k")
OWNERS = (1, 2, 3)
W1 = write_id("a1")


def put(name: str = "a1") -> ClientWrite:
    return ClientWrite(
        1, NAME, Keyspace(name="default"), 2, Instant(1 << 60), NOTHING_SEEN,
        write_id(name), stamp(), Put(name.encode()),
    )  # fmt: skip


def attempt(
    slots: Slots,
    coordinator: int,
    number: int,
    *nodes: int,
    kind: WriteKind = WriteKind.WRITE,
    **fallbacks: int,
) -> None:
    """Record a write sent to replicas and fallbacks (`n4=2`: node 4 is a fallback for 2)."""
    requested = dict.fromkeys(nodes, 0) | {int(k[1:]): v for k, v in fallbacks.items()}
    for node, owner in requested.items():
        message = ReplicaWrite(number, NAME, Encoded(b""), Instant(1), kind, 0, owner)
        slots.on_message(coordinator, node, message)


def test_each_replica_fills_one_slot() -> None:
    slots = Slots()
    slots.on_put(1, put())
    attempt(slots, 1, 7, 2, 3)
    assert slots.filled(NAME, W1, OWNERS, (1, 2, 3)) == 3
    assert slots.filled(NAME, W1, OWNERS, (2,)) == 1


def test_replica_and_its_fallbacks_fill_one_slot_together() -> None:
    slots = Slots()
    slots.on_put(1, put())
    attempt(slots, 1, 7, 2, 3, n4=2, n5=2)
    assert slots.filled(NAME, W1, OWNERS, (1, 2, 4)) == 2
    assert slots.filled(NAME, W1, OWNERS, (5, 4, 2)) == 1
    assert slots.filled(NAME, W1, OWNERS, (1, 4, 3)) == 3


def test_fallbacks_for_different_replicas_fill_different_slots() -> None:
    slots = Slots()
    slots.on_put(1, put())
    attempt(slots, 1, 7, 2, 3, n4=2, n5=3)
    assert slots.filled(NAME, W1, OWNERS, (1, 4, 5)) == 3


def test_each_attempt_has_its_own_fallback_assignment() -> None:
    slots = Slots()
    slots.on_put(1, put())
    slots.on_put(2, put())
    attempt(slots, 1, 7, 2, 3, n4=2)
    assert slots.filled(NAME, W1, OWNERS, (2, 4)) == 1
    # already superseded at that coordinator
    attempt(slots, 2, 7, 1, 3, kind=WriteKind.REPAIR, n4=1)
    assert slots.filled(NAME, W1, OWNERS, (2, 4)) == 2


def test_requests_for_other_writes_and_handoffs_fill_no_slots() -> None:
    slots = Slots()
    slots.on_put(1, put())
    slots.on_put(2, put("b1"))
    attempt(slots, 1, 7, 2, 3, n4=2)
    attempt(slots, 2, 8, 1, 3, n4=1)
    attempt(slots, 1, 9, kind=WriteKind.HANDOFF, n4=3)
    assert slots.filled(NAME, W1, OWNERS, (2, 4)) == 1


def of_one_dot(*requested: tuple[int, int, int]) -> Slots:
    """Record node 1 sending one dot, once for each (operation id, fallback, replica)."""
    slots = Slots()
    slots.on_put(1, put())
    written = encode(NAME, record(version("a1", key=NAME)))
    for number, fallback, owner in requested:
        message = ReplicaWrite(number, NAME, written, Instant(1), WriteKind.WRITE, 0, owner)
        slots.on_message(1, fallback, message)
    return slots


def test_operation_keeps_its_acknowledgements_when_it_continues_under_a_new_id() -> None:
    """Node 4 is the fallback for 2, and node 5 for 3, which node 6 then replaces."""
    slots = of_one_dot((7, 4, 2), (7, 5, 3), (8, 5, 6))
    assert slots.filled(NAME, W1, (1, 2, 6), (4, 1, 5)) == 3
    assert slots.filled(NAME, W1, (1, 3, 6), (4, 1, 5)) == 2


def test_retry_at_the_same_coordinator_keeps_the_slots_of_the_earlier_attempt() -> None:
    slots = of_one_dot((7, 4, 2), (7, 5, 3), (8, 4, 3))
    assert slots.filled(NAME, W1, OWNERS, (4, 1, 5)) == 3
    assert slots.filled(NAME, W1, OWNERS, (4, 1, 2)) == 3
    assert slots.filled(NAME, W1, OWNERS, (5, 1, 3)) == 2


def test_node_whose_slot_is_unknown_counts_as_filling_one() -> None:
    slots = Slots()
    slots.on_put(4, put())
    attempt(slots, 4, 7, 1, 2, 3, n5=1)
    assert slots.filled(NAME, W1, OWNERS, (4, 1, 5)) == 2  # 4 replaces some unreachable replica
    attempt(slots, 4, 7, n5=2)  # the same operation id in another incarnation
    assert slots.filled(NAME, W1, OWNERS, (4, 1, 5)) == 3


def test_unobserved_attempt_counts_every_acknowledgement_as_a_slot() -> None:
    assert Slots().filled(NAME, W1, OWNERS, (1, 4)) == 2
