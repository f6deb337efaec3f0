"""The simulated world: processes, disks, clocks, streams and identities."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.membership.liveness.peer import PeerState
from kvnode.core.messages.events import NodeNumber
from kvnode.core.ring.topology import Keyspace
from kvnode.core.settings import Limits
from tests.sim.bugs.planted import planted
from tests.sim.bugs.registry import MUTANTS
from tests.sim.checks.checker import OK
from tests.sim.checks.story import Broken
from tests.sim.scenarios.clusters import KEY, NAME, cluster_of, holds
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.sim.world.transport import Dialler, Transport

pytestmark = pytest.mark.slow

MS, S = 1_000, 1_000_000
ROOT = Path(__file__).parents[3]

_TRACE = """
import sys
from tests.sim.workloads.generate import generate
from tests.sim.run import run
plan = generate(int(sys.argv[1]))
names = plan.items()
print(run(plan.only([*names[:60], *(name for name in names if name[0] == "f")])).digest)
"""


def peer_state(cluster: Cluster, here: NodeNumber, there: NodeNumber) -> PeerState:
    links = cluster.hosts[here].links
    assert links is not None
    return links.peer_state(there)


def unproven(cluster: Cluster, node: NodeNumber) -> int:
    incarnation = cluster.hosts[node].incarnation
    assert incarnation is not None
    return len(incarnation.replica.proofs.unproven)


@pytest.mark.long
def test_the_same_seed_gives_the_same_trace_in_any_process(seed: int) -> None:
    traces = set()
    for hash_seed in ("0", "4242"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        command = [sys.executable, "-c", _TRACE, str(seed)]
        ran = subprocess.run(
            command, cwd=ROOT, env=environment, capture_output=True, check=True, timeout=60
        )
        traces.add(ran.stdout)
    assert len(traces) == 1


# --- processes ----------------------------------------------------------------------------------


def test_paused_node_is_marked_down_and_resumes_as_the_same_incarnation(seed: int) -> None:
    cluster = cluster_of(seed)
    a, b, _ = cluster.owners(NAME)
    incarnation = cluster.hosts[a].incarnation
    cluster.hosts[a].pause()
    cluster.run(3 * S)
    assert peer_state(cluster, b, a) is PeerState.DOWN
    assert Client(cluster, 1).put(KEY, b"v", at=b).outcome == OK
    assert not holds(cluster, a, b"v")
    cluster.hosts[a].resume()
    cluster.run(3 * S)
    assert cluster.hosts[a].incarnation is incarnation
    assert peer_state(cluster, b, a) is PeerState.UP


def test_node_closes_its_accepted_streams_after_a_long_pause(seed: int) -> None:
    cluster = cluster_of(seed)
    a, _, _ = cluster.owners(NAME)
    cluster.hosts[a].pause()
    cluster.run(10 * MS)
    transport = cluster.hosts[a].transport
    assert transport is not None
    before = set(transport.accepted)
    cluster.run(3 * S)
    cluster.hosts[a].resume()
    assert before
    assert not transport.accepted
    cluster.run(S)
    assert set(transport.accepted) == before


def test_killed_process_keeps_unsynced_writes_and_only_a_stop_marks_the_disk_clean(
    seed: int,
) -> None:
    for ends in ("end", "stop"):
        cluster = cluster_of(seed)
        a, _, _ = cluster.owners(NAME)
        cluster.hosts[a].disk.sync_us = S
        Client(cluster, 0).put(KEY, b"v", at=a, wait=False)
        cluster.run(20 * MS)
        assert holds(cluster, a, b"v")
        getattr(cluster.hosts[a], ends)()
        assert cluster.hosts[a].disk.is_clean == (ends == "stop")
        cluster.hosts[a].start()
        assert holds(cluster, a, b"v")
        assert unproven(cluster, a) == 0


def test_checker_detects_a_wiped_node_that_stays_proven_after_meeting_its_peers(seed: int) -> None:
    with planted(MUTANTS["an unknown incarnation ignored"]):
        cluster = cluster_of(seed)
        host = cluster.hosts[1]
        host.kill()
        host.wipe()
        host.start()
        with pytest.raises(Broken) as broken:
            cluster.run(5 * S)
    assert broken.value.invariant == "5-lost-life-is-doubted"


def test_checker_detects_a_node_that_stays_proven_after_losing_the_end_of_its_log(
    seed: int,
) -> None:
    with planted(MUTANTS["a truncated log not reported"]):
        cluster = cluster_of(seed)
        host = cluster.hosts[1]
        host.end()
        host.disk.damage = ("log: 3 writes behind a flipped bit were dropped",)
        with pytest.raises(Broken) as broken:
            host.start()
    assert broken.value.invariant == "5-damage-is-doubted"


# --- disks --------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["wiped", "restored"])
def test_wiped_or_restored_node_learns_from_its_peers_that_it_is_unproven(
    seed: int, how: str
) -> None:
    cluster = cluster_of(seed)
    host = cluster.hosts[cluster.owners(NAME)[0]]
    image = host.disk.image()
    for _ in range(2):
        host.kill()
        host.start()
        cluster.run(S)
    host.kill()
    if how == "wiped":
        host.wipe()
    else:
        host.restore(image)
    host.start()
    assert cluster.run(20 * MS, until=lambda: unproven(cluster, host.number) > 0)
    local = host.local
    assert local is not None
    assert cluster.run(20 * MS, until=lambda: local.identity.start_number > 3), "once it is let in"
    cluster.run(60 * S, until=lambda: unproven(cluster, host.number) == 0)
    assert unproven(cluster, host.number) == 0


def test_failed_sync_stops_the_node_and_other_nodes_serve_the_write(seed: int) -> None:
    cluster = cluster_of(seed)
    a, _, _ = cluster.owners(NAME)
    cluster.hosts[a].disk.fails_next_sync = True
    assert Client(cluster, 0).put(KEY, b"v", at=a).outcome == OK
    cluster.run(100 * MS)
    assert cluster.hosts[a].incarnation is None
    assert "StorageFenced" in cluster.hosts[a].why_ended
    cluster.hosts[a].start()
    cluster.run(S)
    assert Client(cluster, 1).get(KEY, at=a).value == b"v"


def test_node_that_finds_damage_restarts_rebuilds_and_catches_up(seed: int) -> None:
    cluster = cluster_of(seed)
    a, _, _ = cluster.owners(NAME)
    assert Client(cluster, 0).put(KEY, b"v", at=a).outcome == OK
    cluster.run(100 * MS)
    cluster.hosts[a].disk.unreadable(Family.RECORDS, NAME)
    before = cluster.hosts[a].incarnation
    Client(cluster, 1).get(KEY, at=a)
    cluster.run(S)
    assert cluster.hosts[a].incarnation is not before
    assert cluster.hosts[a].incarnation is not None
    assert cluster.run(60 * S, until=lambda: unproven(cluster, a) == 0)
    assert holds(cluster, a, b"v")


def test_node_whose_first_sync_fails_does_not_start_but_can_be_started_again(seed: int) -> None:
    cluster = cluster_of(seed)
    cluster.hosts[1].kill()
    for damaged in (False, True):
        cluster.hosts[1].disk.fails_next_sync = True
        if damaged:
            cluster.hosts[1].disk.unreadable(Family.META, b"start")
        cluster.hosts[1].start()
        assert cluster.hosts[1].incarnation is None
        assert "cannot begin" in cluster.hosts[1].why_ended
    cluster.hosts[1].start()
    assert cluster.hosts[1].incarnation is not None


def test_node_held_down_does_not_restart_to_rebuild(seed: int) -> None:
    cluster = cluster_of(seed)
    a, _, _ = cluster.owners(NAME)
    assert Client(cluster, 0).put(KEY, b"v", at=a).outcome == OK
    cluster.hosts[a].disk.unreadable(Family.RECORDS, NAME)
    Client(cluster, 1).get(KEY, at=a)
    assert cluster.hosts[a].incarnation is None
    cluster.hosts[a].down()
    cluster.run(10 * S)
    assert cluster.hosts[a].incarnation is None


def test_node_with_a_full_disk_catches_up_once_space_is_free(seed: int) -> None:
    cluster = cluster_of(seed)
    a, b, _ = cluster.owners(NAME)
    cluster.hosts[a].disk.is_exhausted = True
    assert Client(cluster, 0).put(KEY, b"v", at=b).outcome == OK
    assert not holds(cluster, a, b"v")
    cluster.hosts[a].disk.is_exhausted = False
    cluster.run(20 * S, until=lambda: holds(cluster, a, b"v"))
    assert holds(cluster, a, b"v")


@pytest.mark.parametrize("trouble", ["is_exhausted", "is_stalled"])
def test_node_that_can_store_nothing_does_not_delay_operations(seed: int, trouble: str) -> None:
    cluster = cluster_of(seed)
    a, b, _ = cluster.owners(NAME)
    client = Client(cluster, 0)
    assert client.put(KEY, b"v", at=a).outcome == OK
    setattr(cluster.hosts[a].disk, trouble, True)
    for number in range(20):
        began = cluster.now_us
        assert client.put(KEY, b"%d" % number, at=a).outcome == OK
        assert client.get(KEY, at=a).value == b"%d" % number
        assert client.delete(KEY, at=a).outcome == OK
        assert cluster.now_us - began < S / 2
        cluster.run(100 * MS)
    setattr(cluster.hosts[a].disk, trouble, False)
    assert client.put(KEY, b"last", at=b).outcome == OK
    cluster.run(20 * S, until=lambda: holds(cluster, a, b"last"))
    assert holds(cluster, a, b"last")


# --- clocks -------------------------------------------------------------------------------------


def test_node_detects_its_own_clock_jump_and_its_correction(seed: int) -> None:
    cluster = cluster_of(seed)
    cluster.hosts[2].set_clock(120_000)
    cluster.run(S)
    for number, host in cluster.hosts.items():
        assert host.incarnation is not None
        assert host.incarnation.coordinator.clock_is_off == (number == 2)
    cluster.hosts[2].set_clock(0)
    cluster.run(S)
    assert cluster.hosts[2].incarnation is not None
    assert not cluster.hosts[2].incarnation.coordinator.clock_is_off


# --- streams ------------------------------------------------------------------------------------


def test_clogged_link_delivers_its_frames_when_the_clog_ends(seed: int) -> None:
    cluster = cluster_of(seed)
    a, b, c = cluster.owners(NAME)
    cluster.cut(a, c)
    cluster.network.clog(a, b, 150 * MS)
    write = Client(cluster, 0).put(KEY, b"v", at=a, wait=False)
    cluster.run(140 * MS)
    assert not holds(cluster, b, b"v")
    cluster.run(30 * MS)
    assert holds(cluster, b, b"v")
    cluster.run(50 * MS)
    assert write.outcome == OK


def test_unclog_all_delivers_the_waiting_frames(seed: int) -> None:
    cluster = Cluster(seed)
    received: list[int] = []
    cluster.network.clog(1, 2, 10 * S)
    cluster.network.clog(1, 2, 5 * S)
    for number in range(3):
        cluster.network.transmit((1, 2), [0], 0, (received.append, number))
    cluster.run(S)
    assert received == []

    cluster.network.unclog_all()

    assert sorted(received) == [0, 1, 2]
    cluster.network.transmit((1, 2), [0], 0, (received.append, 3))
    cluster.run(10 * MS)
    assert received[-1] == 3


def test_repeated_connection_resets_do_not_raise_the_redial_rate(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Cluster(seed)
    cluster.run(S)
    looked: list[int] = []
    dial_again = Transport._dial_again

    def note(self: Transport, dialler: Dialler) -> None:
        looked.append(dialler.peer.number)
        dial_again(self, dialler)

    monkeypatch.setattr(Transport, "_dial_again", note)
    cluster.cut(1, 2)
    transport = cluster.hosts[1].transport
    assert transport is not None
    for _ in range(20):
        transport.reset(2)
    cluster.run(S)

    assert 0 < len(looked) <= S // (1_000 * cluster.limits.reconnect_ms) + 1


def test_frames_keep_their_order_when_reordering_is_off(seed: int) -> None:
    def arrivals(reorders: float) -> list[int]:
        cluster = Cluster(seed)
        link = cluster.network.link(1, 2)
        link.reorders = reorders
        lanes = [0]
        received: list[int] = []
        for number in range(50):
            cluster.network.transmit((1, 2), lanes, 0, (received.append, number))
        cluster.run(S)
        return received

    assert arrivals(0.0) == list(range(50))
    assert arrivals(1.0) != list(range(50))


def test_late_hello_leaves_no_half_open_stream(
    seed: int,
) -> None:
    cluster = cluster_of(seed)
    here, there = cluster.hosts[1].transport, cluster.hosts[2].transport
    assert here is not None
    assert there is not None
    link = cluster.network.link(1, 2)
    usual, link.delay_us = link.delay_us, (50 * MS, 50 * MS)
    here.reset(2)
    link.delay_us = usual
    here.lose(2)  # a second attempt, whose hello overtakes the first
    here.dial(2)
    cluster.run(S)
    assert here._diallers[2].stream is there.accepted[1].stream
    assert peer_state(cluster, 1, 2) is PeerState.UP


def test_large_values_go_on_the_bulk_stream_and_arrive(seed: int) -> None:
    cluster = Cluster(seed, limits=Limits(bulk_bytes=1_024))
    cluster.run(10 * MS)
    value = b"v" * 5_000
    assert Client(cluster, 0).put(KEY, value).outcome == OK
    assert Client(cluster, 1).get(KEY).value == value


def test_newer_topology_spreads_to_all_nodes_in_frames_without_failing_puts(seed: int) -> None:
    cluster = cluster_of(seed)
    cluster.follow(2, cluster.topology.with_members(cluster.topology.members))
    client = Client(cluster, 0)
    for number in range(10):
        assert client.put(KEY, b"v%d" % number).outcome == OK
    cluster.run(2 * S)
    assert {host.local.topology.epoch for host in cluster.hosts.values() if host.local} == {
        cluster.born.epoch + 1
    }


# --- identities ---------------------------------------------------------------------------------


def test_copy_of_a_running_node_exits(seed: int) -> None:
    cluster = cluster_of(seed)
    first = cluster.hosts[3].incarnation
    ghost = cluster.copy_identity(3)
    cluster.run(5 * S)
    assert ghost.incarnation is None
    assert "n3 is alive" in ghost.why_ended
    assert cluster.hosts[3].incarnation is first


def test_copy_that_started_while_its_original_was_down_exits_when_that_returns(seed: int) -> None:
    cluster = Cluster(seed, keyspace=Keyspace(name="default"))
    cluster.run(S)
    cluster.hosts[3].stop()
    cluster.run(S)
    ghost = cluster.copy_identity(3)
    cluster.run(5 * S)
    assert ghost.incarnation is not None  # It may have moved, and be waiting for its DNS record.
    cluster.hosts[3].start()
    cluster.run(5 * S)
    assert cluster.hosts[3].incarnation is not None
    assert ghost.incarnation is None
    assert "n3 is alive" in ghost.why_ended
