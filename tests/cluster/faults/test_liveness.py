"""Failure detection on real nodes, when a peer is killed, paused, stopped or cut off one way.

Times are taken from the nodes' logs, which use the same clock as the test process.
"""

from __future__ import annotations

import json
import re
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import NamedTuple

import pytest

import kvclient
from kvclient.testing import Cluster
from kvnode.cli.main import main
from tests.support.processes.nodes import NO_SUSPICION, environment, until
from tests.support.scale import scaled, soak_bound
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

_CHANGE = re.compile(r"^(\S+) INFO peer_(\w+) peer=(\w+) why=(.*)$", re.MULTILINE)
NEVER_SILENT = "\n[limits]\nsilence_ms = 60000\ntimeout_ms = 60000\n"
WITHIN_S = 60.0


class Change(NamedTuple):
    """A change of a peer's state, parsed from a node's log."""

    after_s: float
    """Seconds since the fault began."""
    what: str
    peer: str
    why: str


@contextmanager
def kit_of(settings: str = "", nodes: int = 3) -> Iterator[Cluster]:
    """Run a kvclient.testing cluster whose nodes have this process's import path."""
    with Cluster(nodes, settings=settings, environment=environment()) as kit:
        yield kit


@pytest.fixture(scope="module")
def shared() -> Iterator[Cluster]:
    with kit_of() as kit:
        yield kit


@pytest.fixture
def kit(shared: Cluster) -> Iterator[Cluster]:
    """Provide the shared cluster, and undo all injected faults afterwards."""
    yield shared
    shared.resume()
    shared.heal()
    shared.start()
    shared.wait_linked()


@pytest.fixture
def patient() -> Iterator[Cluster]:
    """Provide a separate cluster that never marks an unresponsive node as down."""
    with kit_of(NEVER_SILENT) as kit:
        yield kit


def changes(kit: Cluster, node: str, since: float) -> list[Change]:
    """Return the peer state changes that a node has logged since the given time."""
    found = [
        Change(datetime.fromisoformat(at).astimezone(UTC).timestamp() - since, what, peer, why)
        for at, what, peer, why in _CHANGE.findall(kit.log(node))
    ]
    return [change for change in found if change.after_s >= -0.001]


def awaited(
    kit: Cluster, node: str, since: float, wanted: Callable[[Change], bool]
) -> list[Change]:
    """Wait for a matching state change, and return all changes so far."""
    until(lambda: any(map(wanted, changes(kit, node, since))), within_s=WITHIN_S, what="a change")
    return changes(kit, node, since)


def awaited_down(kit: Cluster, node: str, since: float, peer: str) -> Change:
    """Wait until a node marks a peer as down, and return that change.

    On a busy machine, changes of other peers can come before and after it.
    """
    return next(filter(is_down(peer), awaited(kit, node, since, is_down(peer))))


def is_down(peer: str) -> Callable[[Change], bool]:
    return lambda change: change.what == "down" and change.peer == peer


def peers(db: kvclient.Client, node: str) -> dict[str, str]:
    """Return the peer states that a node reports."""
    status = db.status(timeout=5.0)[node]
    return {} if status is None else dict(status.peers)


class Requester:
    """Sends puts and gets sequentially, and records their latency."""

    def __init__(self, db: kvclient.Client) -> None:
        self._db = db
        self.took_s: list[float] = []

    def send(self, times: int = 40) -> None:
        """Put and get a key `times` times. No request may fail."""
        for _ in range(times):
            key, begun = f"k{len(self.took_s) % 20}", time.monotonic()
            self._db.put(key, b"v")
            self._db.get(key)
            self.took_s.append((time.monotonic() - begun) / 2)


@contextmanager
def requesting(kit: Cluster, *names: str) -> Iterator[Requester]:
    """Send requests through these nodes before and after the block, and time the later ones."""
    seeds = ",".join(kit.node(name).address for name in names)
    with kvclient.Client(seeds, timeout=20.0) as db:
        requester = Requester(db)
        requester.send()
        requester.took_s.clear()
        yield requester
        requester.send()


def test_killed_node_is_detected_by_the_lost_connection_not_by_timeout(patient: Cluster) -> None:
    killed = time.time()
    patient.kill("n2")
    for name in ("n1", "n3"):
        down = awaited_down(patient, name, killed, "n2")
        assert down.why == "connection lost"
        soak_bound("seconds until the node is down", down.after_s, at_most=2.0)
    with patient.client() as db:
        until(lambda: peers(db, "n1") == {"n2": "down", "n3": "up"}, what="only n2 being down")


def test_paused_node_is_marked_down_and_suspects_no_peer_when_resumed(kit: Cluster) -> None:
    halted = time.time()
    kit.pause("n3")
    for name in ("n1", "n2"):
        down = awaited_down(kit, name, halted, "n3")
        assert down.why == "silent"
        soak_bound("seconds until the node is down", down.after_s, at_least=0.5, at_most=2.0)
    resumed = time.time()
    kit.resume("n3")
    kit.wait_linked()
    own = changes(kit, "n3", resumed)
    assert all(change.why not in ("silent", "requests are unanswered") for change in own), own


def test_requests_bypass_a_paused_node_long_before_it_is_marked_down(
    patient: Cluster,
) -> None:
    with requesting(patient, "n1", "n2") as requester:
        halted = time.time()
        patient.pause("n3")

        def is_noticed() -> bool:
            requester.send(1)  # A node suspects a peer only if it has sent requests to it.
            logs = (changes(patient, name, halted) for name in ("n1", "n2"))
            return all(any(change.peer == "n3" for change in log) for log in logs)

        until(is_noticed, what="suspecting n3")
    soak_bound("slowest operation, in seconds", max(requester.took_s), at_most=1.5)
    for name in ("n1", "n2"):
        ours = [change for change in changes(patient, name, halted) if change.peer == "n3"]
        assert [(change.what, change.why) for change in ours] == [
            ("silent", "requests are unanswered")
        ]
    with patient.client() as db:
        until(lambda: peers(db, "n1") == {"n2": "up", "n3": "suspect"}, what="suspecting only n3")
        patient.resume("n3")
        until(lambda: peers(db, "n1") == {"n2": "up", "n3": "up"}, what="its return")


def test_one_way_cut_changes_a_peers_state_at_most_three_times(kit: Cluster) -> None:
    # The cut stalls the bytes in one direction, and healing resets the connection.
    cut = time.time()
    kit.cut("n1", "n2")
    with requesting(kit, "n1", "n2", "n3") as requester:
        for one, other in (("n1", "n2"), ("n2", "n1")):
            awaited(kit, one, cut, is_down(other))
        ends = time.monotonic() + scaled(3, soak=120)
        while time.monotonic() < ends:
            requester.send(1)
    for one, other in (("n1", "n2"), ("n2", "n1")):
        reported = [change for change in changes(kit, one, cut) if change.peer == other]
        assert [change.what for change in reported if change.what in ("down", "up")] == ["down"], (
            reported
        )
        soak_bound(f"changes of state ({reported})", len(reported), at_most=2)
    kit.heal()
    kit.wait_linked()
    for one, other in (("n1", "n2"), ("n2", "n1")):
        reported = [change for change in changes(kit, one, cut) if change.peer == other]
        soak_bound(f"changes of state ({reported})", len(reported), at_most=3)


def test_peers_route_around_a_stopping_node_before_it_exits() -> None:
    # With the default timeouts, a busy machine adds suspicions of its own to the log.
    with kit_of(NO_SUSPICION) as kit:
        with requesting(kit, "n1", "n2"):
            stopped = time.time()
            kit.kill("n3", signal=signal.SIGTERM)
        for name in ("n1", "n2"):
            logged = awaited(kit, name, stopped, is_down("n3"))
            assert [(change.what, change.why) for change in logged if change.peer == "n3"][:2] == [
                ("silent", "stopping"),
                ("down", "connection lost"),
            ]


@pytest.mark.parametrize("fault", long_except(["pause", "isolate"], "isolate"))
def test_status_shows_a_paused_or_isolated_node_as_suspect(
    kit: Cluster, capfd: pytest.CaptureFixture[str], fault: str
) -> None:
    getattr(kit, fault)("n3")

    def states() -> dict[str, str]:
        assert main(["status", "--json", "--seeds", kit.node("n1").address]) == 0
        reported = json.loads(capfd.readouterr().out)
        return {node["id"]: node["state"] for node in reported["nodes"]}

    expected = {"n1": "up", "n2": "up", "n3": "suspect"}
    until(lambda: states() == expected, within_s=WITHIN_S, what="suspecting only n3")


def test_status_shows_a_node_that_reaches_nobody_as_suspect(kit, capfd):
    kit.cut("n3", "n1")
    kit.cut("n3", "n2")

    def states():
        assert main(["status", "--json", "--seeds", kit.node("n1").address]) == 0
        return [node["state"] for node in json.loads(capfd.readouterr().out)["nodes"]]

    until(lambda: states() == ["up", "up", "suspect"], within_s=WITHIN_S, what="suspecting n3")
