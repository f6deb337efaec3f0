"""Tests for which member proposes the next rebalancing step, and when."""

from __future__ import annotations

from dataclasses import replace

from kvnode.core.constants import EPOCH_US, STEP_LATE_US
from kvnode.core.jobs.rebalance.driver import RebalanceDriver
from kvnode.core.jobs.rebalance.steps import due
from kvnode.core.ring.changes import AddNode, changed
from kvnode.core.ring.member_status import ClusterView
from kvnode.core.ring.topology import Topology
from tests.support.core.topologies import born, changed_in_one_group, seen

JOINING = changed_in_one_group(born(), AddNode("n6", "a:6"))


def taken_at(number: int, topology: Topology, view: ClusterView, *, until: int) -> int | None:
    """Return the time at which a member proposes the step, polling at each of its wakeups."""
    driver, now = RebalanceDriver(number), 0
    while now <= until:
        if driver.take(topology, view, now) is not None:
            return now
        now = max(now + 1, driver.next_wake(topology) or until)
    return None


def test_driver_does_not_poll_if_nothing_moves() -> None:
    assert RebalanceDriver(1).next_wake(born()) is None
    assert RebalanceDriver(1).next_wake(JOINING) == 0


def test_first_live_voter_proposes_the_step_after_the_minimum_epoch_interval() -> None:
    assert taken_at(1, JOINING, seen(JOINING), until=EPOCH_US) == EPOCH_US
    assert taken_at(2, JOINING, seen(JOINING, away=[1]), until=EPOCH_US) == EPOCH_US


def test_other_voters_propose_an_overdue_step_one_after_another() -> None:
    view = seen(JOINING)
    assert taken_at(2, JOINING, view, until=STEP_LATE_US) is None
    second = taken_at(2, JOINING, view, until=2 * STEP_LATE_US)
    third = taken_at(3, JOINING, view, until=3 * STEP_LATE_US)
    assert second is not None
    assert third is not None
    assert STEP_LATE_US <= second < 2 * STEP_LATE_US <= third


def test_step_is_proposed_once_and_again_only_after_a_timeout() -> None:
    driver, view = RebalanceDriver(1), seen(JOINING)
    taken = [
        now for now in range(0, 6_000_000, 100_000) if driver.take(JOINING, view, now) is not None
    ]
    assert taken == [EPOCH_US, EPOCH_US + 5_000_000]


def test_driver_polls_soon_after_a_new_epoch_and_then_backs_off() -> None:
    driver, nothing = RebalanceDriver(1), ClusterView({}, [1])
    looks = []
    topology = replace(JOINING, epoch=7)
    now = 0
    while now < 4_000_000:
        assert driver.take(topology, nothing, now) is None
        now = driver.next_wake(topology) or 0
        looks.append(now)
    assert looks == [500_000, 1_500_000, 2_500_000, 3_500_000, 4_500_000]


def test_step_waits_briefly_for_partitions_that_are_still_streaming() -> None:
    """Every new epoch has a cost for clients."""
    filling = due(JOINING, seen(JOINING))
    assert filling is not None
    first = filling.transfers[0].partition
    everyone = seen(filling)
    status = everyone.statuses[6]._replace(proven=frozenset([first]))
    some = replace(everyone, statuses={**everyone.statuses, 6: status})
    at = taken_at(1, filling, some, until=15_000_000)
    assert at is not None
    assert EPOCH_US + 10_000_000 <= at < EPOCH_US + 11_000_000
    assert taken_at(1, filling, everyone, until=EPOCH_US) == EPOCH_US


def test_step_does_not_wait_for_a_pending_replica_that_is_down() -> None:
    two = changed(JOINING, [AddNode("n7", "a:7")], b"")
    filling = due(two, seen(two))
    assert filling is not None
    waiting = seen(filling, away=[7])
    assert taken_at(1, filling, waiting, until=EPOCH_US) == EPOCH_US


def test_backup_driver_polls_rarely_until_a_member_goes_down() -> None:
    driver, view = RebalanceDriver(2), seen(JOINING)
    assert driver.take(JOINING, view, 0) is None
    assert driver.take(JOINING, view, EPOCH_US) is None
    assert (driver.next_wake(JOINING) or 0) >= EPOCH_US + 5_000_000
    driver.poll_soon()
    now = driver.next_wake(JOINING)
    assert now == EPOCH_US
    assert driver.take(JOINING, seen(JOINING, away=[1]), now) is not None
