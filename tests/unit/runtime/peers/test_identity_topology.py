"""A decided topology is installed immediately, or as soon as the store accepts writes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.replica.journal_origin import ORIGIN, JournalOrigin
from kvnode.core.ring.changes import changed
from kvnode.core.ring.membership import AddNode, ReplaceNode
from kvnode.core.ring.topology import PLANNED_EPOCH, Topology
from kvnode.runtime.peers.frame_headers import TopologyNotDurable
from kvnode.runtime.peers.handshakes import new_hello
from kvnode.runtime.peers.membership import RestartRequired
from kvnode.runtime.peers.topology_installer import TOPOLOGY
from kvnode.runtime.topology_codec import encode_topology
from kvnode.storage.port import StorageFenced, StorageFull
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.support.fakes.pump import FakePump
from tests.support.members import start_member
from tests.unit.core.builders import topology
from tests.unit.runtime.builders import node
from tests.unit.runtime.peers.builders import newer, start


def encoded(value: Topology) -> bytes:
    return encode_topology(value).SerializeToString()


def test_decided_topology_is_installed_unless_it_is_outdated() -> None:
    local = start(FaultyEngine())
    local.installer.on_decided(encoded(newer(2)))
    local.installer.on_decided(encoded(newer(1)))
    assert local.topology == newer(2)


def test_installation_is_retried_after_a_full_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    engine = FaultyEngine()
    waiting: list[Callable[[], None]] = []
    local = start(engine, later=lambda _, act: waiting.append(act))
    with monkeypatch.context() as full:

        def refuse(_: object) -> None:
            raise StorageFull

        full.setattr(engine, "write", refuse)
        local.installer.on_decided(encoded(newer(2)))
    assert local.topology == topology()
    (again,) = waiting
    again()
    assert local.topology == newer(2)


def test_storage_failure_during_a_retry_stops_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    engine, pump = FaultyEngine(), FakePump()
    waiting: list[Callable[[], None]] = []
    local = start(engine, later=lambda _, act: waiting.append(act), pump=pump)
    for fault in (StorageFull(), StorageFenced("sync failed")):

        def refuse(_: object, fault: Exception = fault) -> None:
            raise fault

        monkeypatch.setattr(engine, "write", refuse)
        if waiting:
            waiting.pop()()
        else:
            local.installer.on_decided(encoded(newer(2)))
    assert [type(failure) for failure in pump.failures] == [StorageFenced]


def test_a_topology_is_not_used_while_its_sync_hangs() -> None:
    engine, pump = FaultyEngine(), FakePump()
    waiting: list[Callable[[], None]] = []
    waits_s: list[float] = []

    def sync(position: int, wait_s: float) -> bool:
        waits_s.append(wait_s)
        return engine.durable >= position

    local = start(engine, later=lambda _, act: waiting.append(act), pump=pump, sync=sync)
    old, new = (local.headers.begin_frame(with_topology=False) for _ in range(2))
    new.epoch = newer(1).epoch
    new.topology.CopyFrom(encode_topology(newer(1)))
    with pytest.raises(TopologyNotDurable):
        local.headers.take(new)
    new.ClearField("topology")
    with pytest.raises(TopologyNotDurable):
        local.headers.take(new)
    local.headers.take(old)
    local.installer.on_decided(encoded(newer(2)))
    for _ in range(4):
        waiting.pop(0)()
    assert (local.topology, pump.all) == (topology(), [])
    assert not any(waits_s[1:]), "the event loop waits only once"

    while waiting:
        engine.flush()
        waiting.pop(0)()
    assert [event.topology for event in pump.all] == [newer(1), newer(2)]
    local.headers.take(new)


def test_wait_for_returns_when_the_epoch_is_installed() -> None:
    local = start(FaultyEngine())

    async def wait() -> None:
        waiting = asyncio.create_task(local.installer.wait_for(3))
        await asyncio.sleep(0)
        assert not waiting.done()
        local.installer.on_decided(encoded(newer(2)))
        await waiting

    asyncio.run(wait())


def renumbered(known: Topology, *, epoch: int) -> Topology:
    """Return a topology in which n3 has a different member number."""
    members = [replace(each, number=each.number + (each.number == 3)) for each in known.members]
    living = Topology.initial(
        cluster_id=known.cluster_id,
        name=known.name,
        partitions=known.partitions,
        members=members,
        keyspaces=known.keyspaces,
    )
    return replace(living, epoch=epoch)


def test_node_that_joins_under_another_number_restarts_with_the_topology() -> None:
    planned = replace(topology(), epoch=PLANNED_EPOCH)
    engine, pump = FaultyEngine(), FakePump()
    served = node(planned, number=3)
    local = start_member(served, engine, 11, pump=pump)
    living = renumbered(planned, epoch=1)
    local.installer.install(encode_topology(living))
    for name in ("n1", "n2"):
        hello = local.headers.begin_frame(with_topology=False)
        hello.hello.node = name
        local.headers.take(hello)
    assert [type(failure) for failure in pump.failures] == [RestartRequired]
    assert engine.multi_get(Family.META, [TOPOLOGY]) == [encoded(living)]


def test_node_that_is_removed_and_added_again_restarts_with_the_newest_topology() -> None:
    engine, pump = FaultyEngine(), FakePump()
    local = start(engine, name="n3", pump=pump)
    local.installer.on_decided(encoded(topology().with_members(topology().members[:2])))
    assert local.installer.is_removed

    again = renumbered(topology(), epoch=4)
    local.installer.on_decided(encoded(again))
    local.installer.on_decided(encoded(replace(again, epoch=3)))

    assert [type(failure) for failure in pump.failures] == [RestartRequired]
    assert engine.multi_get(Family.META, [TOPOLOGY]) == [encoded(again)], "and no older one"


def test_removed_node_is_isolated() -> None:
    local = start(FaultyEngine(), name="n3")
    members = topology().members
    local.installer.on_decided(encoded(topology().with_members(members[:2])))
    assert local.installer.is_removed
    assert (
        local.installer.why_isolated
        == "n3 was removed from the cluster in or before topology version (epoch) 2"
    )


@pytest.mark.parametrize(
    ("is_enabled", "was_outside", "store_id"),
    [(True, False, 11), (True, True, 0), (False, False, 0)],
)
def test_joining_member_takes_a_new_store_id_if_it_may_have_accepted_conditional_writes(
    is_enabled: bool, was_outside: bool, store_id: int
) -> None:
    before = replace(topology(), epoch=2, has_conditional_writes=is_enabled)
    joined = changed(before, [AddNode("n4", "127.0.0.1:7004")], b"add")
    served = node(replace(topology(4), epoch=PLANNED_EPOCH), number=4)
    local = start_member(served, FaultyEngine(), 11)
    if was_outside:
        local.installer.install(encode_topology(before))
    local.installer.install(encode_topology(joined))
    for name in ("n1", "n2"):
        hello = local.headers.begin_frame(with_topology=False)
        hello.hello.node = name
        local.headers.take(hello)
    assert local.topology == joined
    assert served.proposer.voter.store_id == store_id
    assert served.replica.proofs.fences.is_named is (store_id == 0)
    assert served.replica.journal.id == 0
    assert served.replica.journal.origin.is_confirmed


@pytest.mark.parametrize("is_enabled", [True, False])
@pytest.mark.parametrize(("remembered", "journal_id"), [(0, 0), (7, 11)])
def test_joining_member_with_partitions_has_a_first_journal_only_if_no_peer_remembers_another(
    is_enabled: bool, remembered: int, journal_id: int
) -> None:
    before = replace(topology(), epoch=2, has_conditional_writes=is_enabled)
    joined = changed(before, [ReplaceNode("n3", "n4", "127.0.0.1:7004", lost=True)], b"replace")
    served, engine = node(replace(topology(4), epoch=PLANNED_EPOCH), number=4), FaultyEngine()
    local = start_member(served, engine, 11)
    local.installer.install(encode_topology(joined))
    for name in ("n1", "n2"):
        hello = local.headers.begin_frame(with_topology=False)
        hello.hello.node = name
        local.headers.take(hello)

    def origins() -> list[tuple[int, bool]]:
        (stored,) = engine.multi_get(Family.META, [ORIGIN])
        restarted = JournalOrigin(served.proposer.voter.store_id, stored)
        both = served.replica.journal.origin, restarted
        return [(each.journal_id, each.is_confirmed) for each in both]

    local.handshaker.on_hello(new_hello(node="n1", incarnation=1, start_number=1))
    assert origins() == [(0, False), (0, False)]
    last = new_hello(node="n2", incarnation=2, start_number=1, known_incarnation=remembered)
    local.handshaker.on_hello(last)
    assert origins() == [(journal_id, True), (journal_id, bool(remembered))]
