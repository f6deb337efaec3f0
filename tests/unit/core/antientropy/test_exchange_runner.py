"""Tests that the exchange runner limits concurrent exchanges and times them out."""

from __future__ import annotations

from kvnode.core.antientropy.exchange import shared
from kvnode.core.antientropy.exchange_runner import ExchangeRunner
from kvnode.core.antientropy.responder import ExchangeStart, PeerClocks
from kvnode.core.background_messages import HashesRequest, HashesResponse, KeysRequest, KeysResponse
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages import Instant, Outbox, PeerMessage, Scan
from kvnode.core.replica.hash_trees import GROUP_LEAVES
from kvnode.core.settings import Limits
from kvnode.core.versions.record import Encoded
from tests.support.core.exchanges import run, three_owners, unlinked
from tests.support.core.host import Host
from tests.support.core.services import TAG, new_ids, tick


class Ended:
    """Node 1's exchange runner, with the result of each exchange that has ended."""

    def __init__(self) -> None:
        topology = three_owners(nodes=2, bits=5)
        host = self.host = Host(1, topology, Limits())
        holdings = host.background.holdings
        self.complete: dict[Partition, bool] = {}
        self.scans: list[Scan] = []
        self.runs = ExchangeRunner(
            holdings,
            host.background.schedule.repairer,
            Limits(),
            new_ids(),
            store=lambda *_: True,
            on_end=self._on_end,
            on_capacity=lambda _: None,
        )
        for number in range(32):
            view = shared(topology, 1, 2, Partition(number))
            assert view is not None
            received = PeerClocks(b"", is_proven=True)
            self.runs.add(ExchangeStart(2, view, b"", 0, received))

    def _on_end(
        self,
        begun: ExchangeStart,
        _tally: object,
        is_complete: bool,
        _now: Instant,
        _out: Outbox,
    ) -> None:
        self.complete[begun.view.partition] = is_complete

    def time(self, at: int, *, is_busy: bool = False) -> list[PeerMessage]:
        out = Outbox()
        self.runs.on_time(Instant(at), out, is_busy=is_busy)
        self.scans += out.scans
        return out.peers.get(2, [])

    def asked(self, at: int) -> list[PeerMessage]:
        """Advance time under client load, and return the requests that wait for the WAL sync."""
        out = Outbox()
        self.runs.on_time(Instant(at), out, is_busy=True)
        return out.held_peers.get(2, [])


def test_eight_exchanges_run_concurrently_and_the_rest_are_queued() -> None:
    ended = Ended()
    requests = ended.time(0)
    assert len(requests) == 8
    assert ended.runs.in_flight == 32
    assert ended.time(1) == []


def test_under_client_load_exchanges_run_singly_and_pause_three_times_their_duration() -> None:
    ended = Ended()
    (request,) = ended.time(0, is_busy=True)
    assert ended.time(40_000, is_busy=True) == []
    ended.runs.on_response(2, HashesResponse(request.id, False, ()), Instant(50_000), Outbox())
    assert len(ended.complete) == 1
    assert ended.time(50_000, is_busy=True) == []
    assert ended.runs.next_wake() == 200_000
    assert ended.time(199_999, is_busy=True) == []
    assert len(ended.time(200_000, is_busy=True)) == 1


def in_doubt() -> Ended:
    """Return a runner whose node is a pending replica of all partitions and serves no reads."""
    ended = Ended()
    ended.host.replica.proofs.mark_unproven(map(Partition, range(32)))
    for name, begun in ended.runs._queue.items():
        ended.runs._queue[name] = begun._replace(unproven_generation=1, may_copy=True)
    return ended


def answer(ended: Ended, request: PeerMessage, at: int, *, is_last: bool) -> None:
    assert isinstance(request, KeysRequest)
    assert request.wants_records
    key = StorageKey(request.start + b"k")
    response = KeysResponse(request.id, True, (key,), (), is_last, key, (Encoded(b"record"),))
    ended.runs.on_response(2, response, Instant(at), Outbox())


def test_under_client_load_pending_replica_ramps_up_streaming_of_small_partitions() -> None:
    ended = in_doubt()
    requests = ended.asked(0)
    assert len(requests) == 8
    for request in requests:
        answer(ended, request, 100_000, is_last=True)
    assert len(ended.asked(100_000)) == 16  # no pause: the time was spent on the round trip


def test_under_client_load_exchanges_for_an_altered_keyspace_run_concurrently() -> None:
    ended, out = Ended(), Outbox()
    for name, begun in ended.runs._queue.items():
        ended.runs._queue[name] = begun._replace(since=2)
    ended.runs.on_time(Instant(0), out, is_busy=True)
    assert len(out.peers[2]) == 8


def test_under_client_load_pending_replica_pauses_between_slices_of_large_partitions() -> None:
    ended = in_doubt()
    for request in ended.asked(0):
        answer(ended, request, 40_000, is_last=False)
    assert ended.asked(40_000) == []
    assert ended.runs.next_wake() == 160_000
    (request,) = ended.asked(160_000)
    answer(ended, request, 170_000, is_last=False)
    assert ended.runs.next_wake() == 200_000
    assert len(ended.asked(200_000)) == 1


def test_throttle_pause_is_capped_at_one_second_and_ends_with_the_client_load() -> None:
    ended = Ended()
    (request,) = ended.time(0, is_busy=True)
    ended.runs.on_response(2, HashesResponse(request.id, False, ()), Instant(4_000_000), Outbox())
    ended.time(4_000_000, is_busy=True)
    assert ended.runs.next_wake() == 5_000_000
    assert len(ended.time(4_000_001)) == 8


def test_unanswered_exchange_times_out_and_frees_its_slot() -> None:
    ended = Ended()
    ended.time(0)
    wake = ended.runs.next_wake()
    assert wake is not None
    assert len(ended.time(wake)) == 8
    assert len(ended.complete) == 8
    assert not any(ended.complete.values())


def test_losing_the_peer_ends_running_and_queued_exchanges() -> None:
    ended = Ended()
    ended.time(0)
    ended.runs.on_down(2)
    assert ended.runs.in_flight == 0
    # Each is reported, because progress counts them all as running.
    assert len(ended.complete) == 32
    assert not any(ended.complete.values())
    assert ended.runs.next_wake() is None


def test_stopping_some_partitions_does_not_affect_the_others() -> None:
    ended = Ended()
    ended.time(0)
    ended.runs.stop({Partition(0), Partition(31)})
    assert ended.complete == {0: False, 31: False}
    assert ended.runs.in_flight == 30


def test_queued_partition_counts_as_in_progress() -> None:
    ended = Ended()
    assert ended.runs.is_in_flight(2, Partition(31))
    assert not ended.runs.is_in_flight(3, Partition(31))
    ended.time(0)
    assert ended.runs.is_in_flight(2, Partition(0))


def test_response_with_wrong_number_of_hashes_aborts_the_exchange() -> None:
    ended = Ended()
    request = ended.time(0)[0]
    ended.runs.on_response(2, HashesResponse(request.id, True, (1, 2, 3)), Instant(1), Outbox())
    assert ended.complete == {Partition(0): False}


def test_response_is_accepted_once_and_only_from_the_requested_peer() -> None:
    cluster = unlinked(three_owners(nodes=2))
    answers: list[tuple[int, int, PeerMessage]] = []

    def twice(source: int, target: int, message: PeerMessage) -> bool:
        if type(message).__name__.endswith("Response"):
            out = Outbox()
            cluster[target].background.schedule.on_response(9, message, tick(cluster.now, out))
            assert out.peers == out.held_peers == {}
            answers.append((source, target, message))
        return False

    cluster.drops = twice
    cluster.connect(1, 2)
    run(cluster, 5)
    for source, target, message in answers:
        out = Outbox()
        cluster[target].background.schedule.on_response(source, message, tick(cluster.now, out))
        assert out.peers == out.held_peers == {}
    assert answers


# ---- pauses -------------------------------------------------------------------------------------

GRACE_US = 1_000 * Limits().exchange_grace_ms


def to_a_pause(ended: Ended, at: int) -> int:
    """Answer requests until every exchange is in its grace period, and return their number.

    The responses are those of a peer that has one extra key in each partition.
    """
    paused = 0
    requests = ended.time(at)
    while requests:
        out = Outbox()
        for request in requests:
            if isinstance(request, HashesRequest):
                hashes = (1, *(0 for _ in range(31)))
                ended.runs.on_response(
                    2, HashesResponse(request.id, True, hashes), Instant(at), out
                )
            else:
                assert isinstance(request, KeysRequest)
                key = StorageKey(request.start + b"k")
                response = KeysResponse(request.id, True, (key,), (7,), is_last=True, covered=b"")
                ended.runs.on_response(2, response, Instant(at), out)
                paused += 1
        for scan in ended.scans + out.scans:
            ended.runs.on_scanned(scan.id, [], Instant(at), out)
        ended.scans.clear()
        requests = [*out.peers.get(2, []), *ended.time(at)]
    return paused


def test_paused_exchanges_free_their_slots() -> None:
    ended = Ended()
    assert to_a_pause(ended, 0) == 32
    assert ended.runs.next_wake() == GRACE_US
    assert ended.complete == {}


def test_paused_exchanges_resume_eight_at_a_time() -> None:
    ended = Ended()
    to_a_pause(ended, 0)
    requests = ended.time(GRACE_US)
    assert len(requests) == 8
    assert all(isinstance(request, KeysRequest) for request in requests)
    # The other exchanges are due but do not wake the node. They resume when a slot is free.
    wake = ended.runs.next_wake()
    assert wake is not None
    assert wake > GRACE_US
    response = KeysResponse(requests[0].id, False, (), (), is_last=True, covered=b"")
    ended.runs.on_response(2, response, Instant(wake), Outbox())
    assert len(ended.complete) == 1
    assert len(ended.time(GRACE_US + 1)) == 1


# ---- aborted exchanges ---------------------------------------------------------------------------


def test_unexpected_responses_and_scan_results_are_ignored() -> None:
    ended = Ended()
    requests = ended.time(0)
    out = Outbox()
    ended.runs.on_response(2, HashesResponse(TAG | 999, True, ()), Instant(1), out)
    ended.runs.on_response(3, HashesResponse(requests[0].id, True, (1, 2, 3)), Instant(1), out)
    ended.runs.on_scanned(TAG | 999, [], Instant(1), out)
    # The exchange is waiting for the peer, not for a scan.
    ended.runs.on_scanned(requests[0].id, [], Instant(1), out)
    assert (ended.complete, out.peers, out.scans) == ({}, {}, [])


def test_unreadable_local_range_aborts_the_exchange() -> None:
    ended = Ended()
    request = ended.time(0)[0]
    out = Outbox()
    ended.runs.on_response(
        2, HashesResponse(request.id, True, (1, *(0 for _ in range(31)))), Instant(1), out
    )
    (leaves,) = out.peers[2]
    hashes = (1, *(0 for _ in range(GROUP_LEAVES - 1)))
    ended.runs.on_response(2, HashesResponse(leaves.id, True, hashes), Instant(2), out)
    (scan,) = out.scans
    ended.runs.on_scanned(scan.id, None, Instant(3), out)
    assert ended.complete == {Partition(0): False}


def test_queued_exchange_wakes_the_node_immediately_if_a_slot_is_free() -> None:
    ended = Ended()
    assert ended.runs.next_wake() == 0
    ended.time(0)
    wake = ended.runs.next_wake()
    assert wake is not None
    assert wake > 0


def test_queued_exchange_is_dropped_if_its_partition_becomes_unproven() -> None:
    ended = Ended()
    ended.host.replica.proofs.mark_unproven([Partition(0)])
    requests = ended.time(0)
    assert len(requests) == 8
    assert ended.complete == {Partition(0): False}


def test_running_exchange_aborts_on_next_response_if_its_partition_becomes_unproven() -> None:
    ended = Ended()
    request = ended.time(0)[0]
    ended.host.replica.proofs.mark_unproven([Partition(0)])
    out = Outbox()
    ended.runs.on_response(2, HashesResponse(request.id, True, tuple(range(32))), Instant(1), out)
    assert ended.complete == {Partition(0): False}
    assert out.peers == {}
