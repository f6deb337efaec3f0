"""Fault injection: every fault ends cleanly, and the atlas protects the last copy of the data."""

from __future__ import annotations

import random

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import encode_key
from kvnode.core.ring.changes import AlterKeyspace, CreateKeyspace
from kvnode.core.ring.membership import AddNode, SteerTransfers, TransferAction
from kvnode.core.ring.topology import Keyspace
from tests.sim.bugs.planted import planted
from tests.sim.bugs.registry import MUTANTS
from tests.sim.checks.history import OK
from tests.sim.checks.story import Broken
from tests.sim.workloads import mishaps
from tests.sim.workloads.plan import Fault
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.sim.world.faults import KINDS, Faults

pytestmark = pytest.mark.slow

NODES = 5
KEY = b"k"
NAME = encode_key("default", KEY)


def world_of(seed: int, *, is_unsafe: bool = False) -> tuple[Cluster, list[Client], Faults]:
    cluster = Cluster(seed, keyspace=Keyspace(name="default", sloppy=False))
    clients = [Client(cluster, number) for number in range(2)]
    cluster.run(1_000_000)
    return cluster, clients, Faults(cluster, clients, seed=seed, is_unsafe=is_unsafe)


def links(cluster: Cluster) -> list[tuple[object, ...]]:
    return [
        (
            *(link.is_cut, link.drops, link.duplicates, link.delay_us, link.reorders),
            link.clogged_until_us,
        )
        for pair, link in cluster.network.links.items()
        if max(pair) <= NODES
    ]


def state(cluster: Cluster) -> list[tuple[object, ...]]:
    hosts = [
        (
            *(host.incarnation is not None, host.is_paused, host.ahead_ms, host.disk.sync_us),
            *(host.disk.noise_us, host.disk.is_full, host.disk.is_exhausted, host.disk.is_stalled),
        )
        for host in cluster.hosts.values()
    ]
    return [*links(cluster), *hosts, *cluster.sockets.held]


@pytest.mark.long
@pytest.mark.parametrize("kind", list(KINDS))
def test_ended_fault_leaves_links_and_nodes_as_they_were(seed: int, kind: str) -> None:
    cluster, clients, faults = world_of(seed)
    before = state(cluster)
    if kind in ("region_cut", "session_move"):
        args = {"region": "default", "ways": "both", "client": 1}
        cluster.regions[NODES] = "other"
    elif kind == "client_hold":
        args = {"way": "replies", "resets": True}
    else:
        args = mishaps._ARGS[kind](random.Random(seed), NODES)
    args["node"] = cluster.owners(NAME)[0]  # for the kinds that target one node
    if kind == "move":
        args |= {"what": "weigh", "weight": 0.5}  # a join or removal would be permanent
    assert clients[0].put(KEY, b"v").outcome == OK
    assert faults.begin(Fault(id="f0", at_us=0, kind=kind, args=args, for_us=1_000_000))
    cluster.run(4_000_000)
    faults.end_all()
    cluster.run(3_000_000)
    assert state(cluster) == before
    assert clients[1].get(KEY).value == b"v"


def test_epoch_fault_sometimes_changes_n_of_the_temporary_keyspace() -> None:
    def is_altered(seed: int) -> bool:
        cluster, _, faults = world_of(seed)
        assert faults.begin(Fault(id="f0", at_us=0, kind="epoch", args={"node": 1}))
        cluster.run(7_000_000)
        return any(topology.altering for topology in cluster.epochs.values())

    assert any(map(is_altered, range(10)))


@pytest.mark.parametrize("end", ["all end", "a core is left"])
def test_ending_all_faults_unclogs_links(seed: int, end: str) -> None:
    cluster, _, faults = world_of(seed)
    fault = Fault(id="f0", at_us=0, kind="clog", args={"pairs": [[1, 2]]}, for_us=60_000_000)
    assert faults.begin(fault)
    cluster.run(3_000_000)
    assert not cluster.is_linked(1, 2)

    if end == "all end":
        faults.end_all()
    else:
        faults.leave_only([1, 2, 3], is_cut=True)

    cluster.run(3_000_000)
    assert cluster.is_linked(1, 2)


@pytest.mark.parametrize("kind", ["strobe", "flap", "swizzle"])
def test_oscillating_fault_oscillates_even_if_it_is_very_short(seed: int, kind: str) -> None:
    cluster, _, faults = world_of(seed)
    args = {
        **mishaps._ARGS[kind](random.Random(seed), NODES),
        "period_us": 1_500_000,
        "gap_us": 1_000_000,
    }
    before = state(cluster)
    seen: list[list[tuple[object, ...]]] = []
    assert faults.begin(Fault(id="f0", at_us=0, kind=kind, args=args, for_us=50_000))
    for _ in range(50):
        cluster.run(1_000)
        if not seen or seen[-1] != state(cluster):
            seen.append(state(cluster))
    assert len(seen) >= 4
    assert seen[-1] == before


def test_a_fault_that_changes_nothing_is_not_counted(seed: int) -> None:
    cluster = Cluster(seed, nodes=3)
    faults = Faults(cluster, [], seed=seed, is_unsafe=False)
    assert not faults.begin(Fault(id="f0", at_us=0, kind="ring", args={"order": [1, 2, 3]}))

    faults.begin(Fault(id="f1", at_us=0, kind="restore", args={"node": 1}, for_us=1_000))
    assert faults.begin(Fault(id="f2", at_us=0, kind="wipe", args={"node": 2}, for_us=5_000_000))
    cluster.run(1_000_000)

    assert +faults.acted == {"wipe": 1}


def test_link_cut_by_two_faults_stays_cut_until_both_have_ended(seed: int) -> None:
    cluster, _, faults = world_of(seed)
    for name, for_us in (("f0", 1_000_000), ("f1", 2_000_000)):
        args = {"pairs": [[1, 2]]}
        faults.begin(Fault(id=name, at_us=0, kind="cut", args=args, for_us=for_us))
    cluster.run(1_500_000)
    assert cluster.network.links[1, 2].is_cut
    assert cluster.network.links[2, 1].is_cut
    cluster.run(1_000_000)
    assert not cluster.network.links[1, 2].is_cut


def test_random_choices_of_one_power_loss_do_not_affect_a_later_one(seed: int) -> None:
    def left_later(*crashes: int) -> tuple[int, int]:
        """Return the unsynced writes that survive the last crash, and the node's next actor."""
        cluster = Cluster(seed)
        host = cluster.hosts[1]
        for at_us in crashes:
            cluster.run(at_us - cluster.now_us)
            host.disk.flush()
            for _ in range(1_000):
                host.disk.write(batch)
            before = host.disk.written
            host.kill()
            left = host.disk.written - before
            host.start()
        assert host.incarnation is not None
        return left, host.incarnation.replica.actor

    batch = WriteBatch()
    batch.put(Family.RECORDS, NAME, b"")
    assert left_later(100_000, 200_000) == left_later(200_000)


def test_second_disk_is_not_damaged_until_the_first_is_repaired(seed: int) -> None:
    cluster, clients, faults = world_of(seed)
    assert clients[0].put(KEY, b"v").outcome == OK
    a, b, _ = cluster.owners(NAME)

    def wipe(name: str, node: int) -> bool:
        return faults.begin(Fault(id=name, at_us=0, kind="wipe", args={"node": node}, for_us=1))

    assert wipe("f0", a)
    assert not wipe("f1", b)
    cluster.run(60_000_000)
    assert wipe("f2", b)
    cluster.run(60_000_000)
    assert clients[1].get(KEY, r=3).value == b"v"


def test_disk_is_not_damaged_while_it_has_the_only_copy_after_a_loss(seed: int) -> None:
    """The remaining replicas are equal, although the third has no keyspace with n = 2."""
    keyspaces = [Keyspace(name="default", n=2, r=1, w=2), Keyspace(name="wide")]
    cluster = Cluster(seed, nodes=3, keyspaces=keyspaces)
    client = Client(cluster, 0)
    cluster.run(1_000_000)
    faults = Faults(cluster, [client], seed=seed, is_unsafe=False)
    assert client.put(KEY, b"v").outcome == OK
    a, b = cluster.owners(NAME)
    pause = SteerTransfers(TransferAction.PAUSE)
    faults.operator.request_change(random.Random(seed), pause)
    assert cluster.run(10_000_000, until=lambda: cluster.topology.is_paused)
    loss = {"what": "lose", "node": a, "is_replaced": False}
    assert faults.begin(Fault(id="f0", at_us=0, kind="move", args=loss))
    cluster.run(20_000_000)
    assert cluster.owners(NAME) == (b,)
    assert not faults.atlas.may_damage(b)
    faults.operator.resume()
    assert cluster.run(120_000_000, until=lambda: faults.atlas.may_damage(b))
    assert len(cluster.owners(NAME)) == 2


def test_atlas_notices_damage_that_a_restored_image_brings_back(seed: int) -> None:
    cluster, (client, *_), faults = world_of(seed)
    client.put(KEY, b"v")
    cluster.run(2_000_000)
    owner = cluster.owners(NAME)[0]
    faults.begin(Fault(id="f0", at_us=0, kind="garble", args={"node": owner}, for_us=1))
    image = cluster.hosts[owner].disk.image()
    assert not faults.atlas.is_whole
    assert client.get(KEY, r=3).outcome == OK  # finds and repairs the damage
    cluster.run(20_000_000)
    faults.atlas.look()
    assert faults.atlas.damaged is None

    faults._put_back(owner, image)

    assert not faults.atlas.is_whole


def test_an_unsafe_plan_may_damage_all_disks_at_once(seed: int) -> None:
    cluster, _, faults = world_of(seed, is_unsafe=True)
    for node in cluster.hosts:
        fault = Fault(id=f"f{node}", at_us=0, kind="wipe", args={"node": node}, for_us=1)
        assert faults.begin(fault)


def test_simulated_operator_restarts_a_node_that_exited_by_itself(seed: int) -> None:
    cluster, clients, faults = world_of(seed)
    a = cluster.owners(NAME)[0]
    faults.begin(Fault(id="f0", at_us=0, kind="fail_sync", args={"node": a}, for_us=100_000))
    clients[0].put(KEY, b"v", at=a)
    cluster.run(100_000)
    assert cluster.hosts[a].incarnation is None
    cluster.run(3_000_000)
    assert cluster.hosts[a].incarnation is not None


def test_clients_learn_a_topology_that_a_node_first_uses_after_a_restart(seed, monkeypatch):
    cluster, (client, *_), _ = world_of(seed)
    host, epoch = cluster.hosts[1], cluster.topology.epoch
    stored = []
    monkeypatch.setattr(host.local.installer, "_apply", stored.append)
    cluster.change(1, b"change", CreateKeyspace("new", {}))
    assert cluster.run(5_000_000, until=lambda: bool(stored))
    host.kill()
    host.start()
    client.follow(host.local.topology.epoch)
    assert cluster.topology.epoch == epoch + 1


def test_flush_times_of_a_noisy_disk_vary(seed: int) -> None:
    cluster, clients, faults = world_of(seed)
    owners = list(cluster.owners(NAME))
    args = {"nodes": owners, "noise_us": 300_000}
    faults.begin(Fault(id="f0", at_us=0, kind="noisy_disks", args=args, for_us=60_000_000))
    waits = []
    for _ in range(12):
        write = clients[0].put(KEY, b"v", w=3)
        assert write.ended_us is not None
        waits.append(write.ended_us - write.began_us)
    # A uniformly slow disk would show only one latency, or twice that latency.
    assert len({wait // 10_000 for wait in waits}) > 3
    assert 100_000 < max(waits) < 700_000  # one flush per replica, possibly queued behind another


def begin_duplicate(faults: Faults) -> None:
    args = {"node": 3, "stays": True}
    assert faults.begin(Fault(id="f0", at_us=0, kind="duplicate", args=args, for_us=1_000_000))


@pytest.mark.long
def test_copied_node_that_keeps_running_alongside_its_original_is_a_violation(seed: int) -> None:
    with planted(MUTANTS["a copied data directory accepted"]):
        cluster, _, faults = world_of(seed)
        begin_duplicate(faults)
        with pytest.raises(Broken) as broken:
            cluster.run(20_000_000)
    assert broken.value.invariant == "one-life-an-identity"


def test_copied_node_may_keep_running_while_no_peer_reaches_both_it_and_the_original(
    seed: int,
) -> None:
    cluster, _, faults = world_of(seed)
    cluster.hosts[3].stop()
    args = {"pairs": [[3, 1], [3, 2], [3, 4], [3, 5]]}
    faults.begin(Fault(id="f1", at_us=0, kind="cut", args=args, for_us=30_000_000))
    begin_duplicate(faults)
    cluster.run(20_000_000)
    (ghost,) = cluster.ghosts
    assert None not in (ghost.incarnation, cluster.hosts[3].incarnation)


def test_node_that_joins_after_the_last_fault_is_not_left_cut_off() -> None:
    cluster, _, faults = world_of(1)
    cut_off = {"count": 1, "is_cut": True}
    assert faults.begin(Fault(id="s", at_us=0, kind="strangers", args=cut_off))
    faults.end_all()
    cluster.change(1, b"id", AddNode("n6", "sim:6"))
    cluster.run(10_000_000)
    newcomer = cluster.hosts[6].local
    assert newcomer is not None
    assert newcomer.topology.epoch == cluster.topology.epoch


def test_copy_of_a_node_that_has_missed_a_change_of_n_starts_with_its_stored_topology():
    cluster, _, faults = world_of(1)
    args = {"pairs": [[3, 1], [3, 2], [3, 4], [3, 5]]}
    faults.begin(Fault(id="f1", at_us=0, kind="cut", args=args, for_us=30_000_000))
    cluster.change(1, b"id", AlterKeyspace("default", {"n": 4, "w": 3}))
    cluster.run(5_000_000)
    begin_duplicate(faults)
    (ghost,) = cluster.ghosts
    assert ghost.local.topology.epoch == cluster.born.epoch < cluster.topology.epoch
