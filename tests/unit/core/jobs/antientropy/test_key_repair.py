"""Tests for repairing one key on two replicas by read and merge, within window and rate limits."""

from __future__ import annotations

import pytest

from kvnode.core.jobs.antientropy.key_repair import KeyRepairer
from kvnode.core.messages.events import (
    PeerMessage,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
    WriteKind,
)
from kvnode.core.tasks.steps import NEVER
from kvnode.core.versions.record import Encoded
from tests.support.core.services import TaskRig
from tests.unit.core.builders import KEY, at

ME, PEER = 1, 2
OURS, THEIRS, BOTH = Encoded(b"ours"), Encoded(b"theirs"), Encoded(b"both")
NOTHING = Encoded(b"")


class Harness(TaskRig):
    """Drives a KeyRepairer and records its messages and results."""

    def __init__(self, *, window: int = 4, per_s: int = 1_000) -> None:
        super().__init__()
        self.repairer = KeyRepairer(self.runner, ME, window=window, per_s=per_s)
        self._started = self._reported = 0

    @property
    def done(self) -> list[bool]:
        return [*self.results.values()]

    def repair(self, *, is_held: bool = True, **options) -> None:
        self._started += 1
        self.start(self.repairer.repair(KEY, PEER, is_held=is_held, **options), self._started)

    def time(self, offset_us: int) -> list[tuple[int, PeerMessage]]:
        """Advance to an instant, and return the messages that have not been returned yet."""
        self.advance(at(offset_us) - self.now)
        return self._news()

    def read(
        self, sender: int, record: Encoded, status: Status = Status.DONE, number: int = 1
    ) -> list[tuple[int, PeerMessage]]:
        """Reply to the read that was sent as message `number`."""
        self.respond(sender, ReplicaReadReply(self.sent[number - 1][1].id, status, record, False))
        return self._news()

    def merged(
        self, sender: int, record: Encoded = NOTHING, status: Status = Status.DONE
    ) -> list[tuple[int, PeerMessage]]:
        """Reply to the latest message."""
        self.respond(sender, ReplicaWriteReply(self.sent[-1][1].id, status, record))
        return self._news()

    def _news(self) -> list[tuple[int, PeerMessage]]:
        news, self._reported = self.sent[self._reported :], len(self.sent)
        return news


def is_repair(message: PeerMessage, record: Encoded) -> bool:
    return (
        isinstance(message, ReplicaWrite)
        and message.kind is WriteKind.REPAIR
        and (message.key, message.record) == (KEY, record)
    )


def test_local_record_is_sent_to_the_peer_and_the_merged_result_is_applied_locally() -> None:
    harness = Harness()
    harness.repair()
    ((node, read),) = harness.time(0)
    assert (node, type(read)) == (ME, ReplicaRead)
    ((node, write),) = harness.read(ME, OURS)
    assert node == PEER
    assert is_repair(write, OURS)
    ((node, write),) = harness.merged(PEER, BOTH)
    assert node == ME
    assert is_repair(write, BOTH)
    assert harness.merged(ME) == []
    assert harness.done == [True]
    assert harness.repairer.in_flight == 0


def test_one_way_repair_does_not_apply_the_merged_result_locally() -> None:
    harness = Harness()
    harness.repair(is_one_way=True)
    harness.time(0)
    harness.read(ME, OURS)
    assert harness.merged(PEER, BOTH) == []
    assert harness.done == [True]


def test_record_only_on_the_peer_is_fetched_and_merged_locally() -> None:
    harness = Harness()
    harness.repair(is_held=False)
    ((node, read),) = harness.time(0)
    assert (node, type(read)) == (PEER, ReplicaRead)
    ((node, write),) = harness.read(PEER, THEIRS, Status.UNPROVEN)
    assert node == ME
    assert is_repair(write, THEIRS)
    harness.merged(ME)
    assert harness.done == [True]


def test_peer_is_repaired_if_the_local_merge_shows_its_record_is_stale() -> None:
    harness = Harness()
    harness.repair(is_held=False)
    harness.time(0)
    harness.read(PEER, THEIRS)
    ((node, write),) = harness.merged(ME, BOTH)
    assert node == PEER
    assert is_repair(write, BOTH)


@pytest.mark.parametrize("is_held", [True, False])
def test_missing_record_fails_the_repair_only_if_it_was_reaped_locally(is_held: bool) -> None:
    """After a local reap the peer may have a new record. If only the peer had the record, there is
    nothing left to merge.
    """
    harness = Harness()
    harness.repair(is_held=is_held)
    harness.time(0)
    assert harness.read(ME if is_held else PEER, NOTHING) == []
    assert harness.done == [not is_held]


@pytest.mark.parametrize("status", [Status.ABSTAINED, Status.REFUSED_LATE])
def test_repair_fails_without_writing_if_the_record_cannot_be_read(status: Status) -> None:
    harness = Harness()
    harness.repair()
    harness.time(0)
    assert harness.read(ME, NOTHING, status) == []
    assert harness.done == [False]


def test_refused_merge_fails_the_repair() -> None:
    harness = Harness()
    harness.repair()
    harness.time(0)
    harness.read(ME, OURS)
    assert harness.merged(PEER, status=Status.REFUSED_FULL) == []
    assert harness.done == [False]


def test_repair_of_a_key_that_keeps_changing_ends_once_both_nodes_have_merged() -> None:
    harness = Harness()
    harness.repair()
    harness.time(0)
    harness.read(ME, OURS)
    for _ in range(5):
        harness.merged(PEER, BOTH)
        harness.merged(ME, OURS)
    assert harness.done == [True]


def test_response_from_the_wrong_node_is_ignored() -> None:
    harness = Harness()
    harness.repair()
    harness.time(0)
    assert harness.read(PEER, THEIRS) == []
    assert harness.done == []
    assert harness.read(ME, OURS) != []
    assert harness.merged(ME) == []
    assert harness.done == []


def test_response_after_the_timeout_is_ignored() -> None:
    harness = Harness()
    harness.repair()
    harness.time(0)
    harness.time(6_000_000)
    assert harness.done == [False]
    assert harness.read(ME, OURS) == []
    assert harness.merged(PEER) == []


def test_requests_of_one_repair_share_a_timeout_of_five_seconds() -> None:
    harness = Harness()
    harness.repair()
    harness.time(4_000_000)
    harness.read(ME, OURS)
    harness.time(4_999_999)
    assert harness.done == []
    harness.time(5_000_000)
    assert harness.done == [False]


def test_record_read_before_a_long_wait_for_disk_space_is_not_sent() -> None:
    harness = Harness()
    harness.group.needs_disk_space = True
    harness.repair()
    harness.time(0)
    harness.flags["has_disk_space"] = False
    assert harness.read(ME, OURS) + harness.time(60_000_000) == []
    harness.flags.clear()
    assert harness.time(62_000_000) == []
    assert harness.done == [False]


def test_repairs_in_flight_are_limited_by_the_window() -> None:
    harness = Harness(window=4)
    for _ in range(10):
        harness.repair()
    assert len(harness.time(0)) == 4
    assert harness.time(1_000_000) == []
    assert len(harness.read(ME, NOTHING)) == 1


def test_repairs_start_no_faster_than_the_rate_limit() -> None:
    harness = Harness(window=4, per_s=2)
    for _ in range(8):
        harness.repair()
    begun = len(harness.time(0))
    for number in range(1, 5):
        assert harness.read(ME, NOTHING, number=number) == []
    assert begun == 4  # the initial burst, which is at most one window
    assert harness.time(100_000) == []
    assert at(100_000) < harness.runner.due_at <= at(500_001)
    assert len(harness.time(500_001)) == 1
    assert len(harness.time(2_000_002)) == 3


def test_idle_repairer_schedules_no_wakeup() -> None:
    harness = Harness()
    harness.repair()
    harness.read(ME, NOTHING)
    assert harness.runner.due_at == NEVER
