"""Tests that the exchange runner limits concurrent exchanges and times them out."""

from __future__ import annotations

from unittest.mock import patch

from kvnode.core.jobs.antientropy import streamed_batch
from kvnode.core.jobs.antientropy.exchange import shared
from kvnode.core.jobs.antientropy.exchange_runner import ANSWER_US, ExchangeRunner
from kvnode.core.jobs.antientropy.key_repair import KeyRepairer
from kvnode.core.jobs.antientropy.remote_runner import RemoteExchangeRunner
from kvnode.core.jobs.antientropy.responder import ExchangeStart, PeerClocks
from kvnode.core.jobs.antientropy.streaming import StreamReceiver
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages.background import HashesRequest, HashesResponse, KeysRequest, KeysResponse
from kvnode.core.messages.events import Outbox, PeerMessage, ReplicaRead, Resume
from kvnode.core.settings import Limits
from kvnode.core.tasks.steps import NEVER
from kvnode.core.versions.record import Encoded
from tests.support.core.exchanges import three_owners
from tests.support.core.host import LIMITS, Host
from tests.support.core.services import TaskRig
from tests.unit.core.builders import NOW, SECOND_US

GRACE_US = 1_000 * LIMITS.exchange_grace_ms


class Rig(TaskRig):
    """Node 1's exchange runner, with a queued exchange with node 2 for each partition."""

    def __init__(self, limits=LIMITS, *, count=32, is_busy=False, is_remote=False, **fields):
        """`fields` override those of each `ExchangeStart`."""
        super().__init__()
        topology = three_owners(nodes=2, bits=5)
        self.host, self.is_busy, self.is_full = Host(1, topology), is_busy, False
        self.complete: dict[Partition, bool] = {}
        """The result of each exchange that has ended."""
        self.stored: list[StorageKey] = []
        self.held: list[PeerMessage] = []
        """The requests that waited for the WAL sync."""
        window, per_s = limits.exchange_window, limits.exchange_keys_per_s
        self.repairer = KeyRepairer(self.runner, 1, window=window, per_s=per_s)
        arguments = (self.runner, self.host.background.holdings, self.repairer, limits)
        options = {
            "copies": StreamReceiver(limits.transfer_bytes_per_s, self._store),
            "on_end": self._on_end,
            "is_yielding": lambda: self.is_busy,
        }
        self.runs = ExchangeRunner(*arguments, **options)
        if is_remote:
            self.runs = RemoteExchangeRunner(self.runs, *arguments, **options)
        for number in range(count):
            view = shared(topology, 1, 2, Partition(number))
            begun = ExchangeStart(2, view, b"", 0, PeerClocks(b"", is_proven=True))
            self.runs.add(begun._replace(**fields))
        self.group.start(None, self.runs.run())

    def _store(self, keys, records, check):
        def note(_, some):
            self.stored += some
            return not self.is_full

        large = [bytes(1 << 15)] * len(records)  # Their keys are looked up in later turns.
        steps = streamed_batch.store_batch(self.host.replica, None, keys, large, check)
        result = None
        while True:
            with patch.object(streamed_batch, "store_streamed", note):
                try:
                    step = steps.send(result)
                except StopIteration as stop:
                    return stop.value
            result = yield step

    def _on_end(self, begun, _tally, is_complete):
        self.complete[begun.view.partition] = is_complete

    def turn(self, *events) -> Outbox:
        out = super().turn(*events)
        self.held += out.held_peers.get(2, ())
        return out

    def time(self, offset_us: int) -> list[PeerMessage]:
        """Advance to an instant, and return the requests since the last call."""
        self.advance(NOW + offset_us - self.now)
        sent, self.sent = self.sent, []
        return [message for _, message in sent]

    def answer(self, response, offset_us: int) -> None:
        """Deliver node 2's response at an instant."""
        self.advance(NOW + offset_us - self.now)
        self.respond(2, response)


def test_eight_exchanges_run_concurrently_and_the_rest_are_queued() -> None:
    rig = Rig()
    assert len(rig.time(0)) == 8
    assert rig.runs.in_flight == 32
    assert rig.runner.due_at == NOW + ANSWER_US


def test_under_client_load_exchanges_run_singly_and_pause_three_times_their_duration() -> None:
    rig = Rig(is_busy=True)
    (request,) = rig.time(0)
    rig.answer(HashesResponse(request.id, False, ()), 50_000)
    assert len(rig.complete) == 1
    assert rig.time(199_999) == []
    assert len(rig.time(200_000)) == 1


def test_under_client_load_exchanges_for_an_altered_keyspace_run_concurrently() -> None:
    assert len(Rig(is_busy=True, since=2).time(0)) == 8


def test_throttle_pause_is_capped_at_one_second_and_ends_with_the_client_load() -> None:
    rig = Rig(is_busy=True)
    (request,) = rig.time(0)
    rig.answer(HashesResponse(request.id, False, ()), 4_000_000)
    assert rig.runner.due_at == NOW + 5_000_000
    rig.is_busy = False
    rig.runner.wake()
    assert len(rig.time(4_000_001)) == 8


def test_queued_partition_counts_as_in_progress() -> None:
    rig = Rig()
    assert rig.runs.is_in_flight(2, Partition(31))
    assert not rig.runs.is_in_flight(3, Partition(31))
    rig.time(0)
    assert rig.runs.is_in_flight(2, Partition(0))


# ---- streaming ----------------------------------------------------------------------------------


def pending(limits: Limits = LIMITS, **options) -> Rig:
    """Return a runner whose node is a pending replica of all partitions."""
    rig = Rig(limits, unproven_generation=1, may_copy=True, **options)
    rig.host.replica.proofs.mark_unproven(map(Partition, range(32)))
    return rig


def batch_for(request: PeerMessage, *, is_last: bool, count: int = 1) -> KeysResponse:
    assert isinstance(request, KeysRequest)
    assert request.wants_records
    keys = tuple(StorageKey(request.start + b"%d" % number) for number in range(count))
    return KeysResponse(
        request.id, True, keys, (), is_last, keys[-1], (Encoded(b"record"),) * count
    )


def test_under_client_load_pending_replica_ramps_up_streaming_of_small_partitions() -> None:
    rig = pending(is_busy=True)
    requests = rig.time(0)
    assert len(requests) == 8
    for request in requests:
        rig.answer(batch_for(request, is_last=True), 100_000)
    assert len(rig.time(100_000)) == 16  # no pause: the time was spent on the round trip


def test_under_client_load_pending_replica_pauses_between_slices_of_large_partitions() -> None:
    rig = pending(is_busy=True)
    for request in rig.time(0):
        rig.answer(batch_for(request, is_last=False), 40_000)
    assert rig.time(159_999) == []
    (request,) = rig.time(160_000)
    rig.answer(batch_for(request, is_last=False), 170_000)
    assert rig.time(199_999) == []
    assert len(rig.time(200_000)) == 1


def test_next_batch_is_requested_within_the_rate_limit_and_once_the_last_is_durable() -> None:
    rig = pending(Limits(transfer_bytes_per_s=1 << 20), count=1)
    (first,) = rig.time(0)
    batch = batch_for(first, is_last=False)._replace(records=(Encoded(bytes(1 << 20)),))
    rig.answer(batch, 0)
    assert rig.time(SECOND_US - 1) == []
    (second,) = rig.time(SECOND_US)
    assert second.start == batch.covered + b"\x00"
    assert rig.held == [first, second]


def fetched_in_part(rig: Rig) -> tuple[KeysResponse, list[Resume]]:
    """Stream three records, of which a turn reads one. Return them and the next turn's events."""
    batch = batch_for(*rig.time(0), is_last=True, count=3)
    rig.runner.on_response(2, batch)
    (fetch,) = rig.turn().resumes
    events = rig.turn(Resume(fetch.id, fetch.keys[:1])).resumes
    assert rig.stored == [batch.keys[0]]
    return batch, events


def test_streamed_batch_is_stored_completely_even_if_that_takes_several_turns() -> None:
    rig = pending(count=1)
    batch, events = fetched_in_part(rig)
    rig.turn(*events)
    assert rig.stored == [*batch.keys]


def test_rest_of_a_streamed_batch_is_dropped_if_the_partition_loses_data_again() -> None:
    rig = pending(count=1)
    _, events = fetched_in_part(rig)
    rig.host.replica.proofs.mark_unproven([Partition(0)])
    rig.turn(*events)
    assert (len(rig.stored), rig.complete) == (1, {0: False})


def test_streamed_record_that_cannot_be_stored_aborts_the_exchange() -> None:
    rig = pending(count=1)
    rig.is_full = True
    rig.answer(batch_for(*rig.time(0), is_last=False), 0)
    assert rig.complete == {0: False}
    assert rig.time(SECOND_US) == []


def test_queued_exchanges_that_are_outdated_do_not_raise_the_concurrency_limit() -> None:
    rig = pending(is_busy=True)
    rig.host.replica.proofs.mark_unproven(map(Partition, range(10)))
    assert len(rig.time(0)) == 8
    assert len(rig.complete) == 10


# ---- pauses -------------------------------------------------------------------------------------


def list_extra_keys(rig: Rig, count: int = 1) -> tuple[int, list[PeerMessage]]:
    """Respond as a peer that has `count` extra keys in each partition, until no request is left.

    Returns the number of listings, and the requests of the repairs.
    """
    listings, repairs = 0, []
    while requests := rig.time(0):
        for request in requests:
            if isinstance(request, HashesRequest):
                rig.respond(2, HashesResponse(request.id, True, (1, *[0] * 31)))
            elif isinstance(request, KeysRequest):
                keys = tuple(StorageKey(request.start + b"%d" % each) for each in range(count))
                rig.respond(2, KeysResponse(request.id, True, keys, (7,) * count, True, b""))
                listings += 1
            else:
                repairs.append(request)
    return listings, repairs


def test_paused_exchanges_free_their_slots() -> None:
    rig = Rig()
    assert list_extra_keys(rig) == (32, [])
    assert rig.runner.due_at == NOW + GRACE_US
    assert rig.complete == {}


def test_paused_exchanges_resume_eight_at_a_time() -> None:
    rig = Rig()
    list_extra_keys(rig)
    requests = rig.time(GRACE_US)
    assert [*map(type, requests)] == [KeysRequest] * 8
    # The other exchanges are due but do not wake the node. They resume when a slot is free.
    assert rig.runner.due_at == NOW + GRACE_US + ANSWER_US
    rig.respond(2, KeysResponse(requests[0].id, False, (), (), is_last=True, covered=b""))
    assert len(rig.complete) == 1
    assert len(rig.time(GRACE_US)) == 1


# ---- aborted exchanges ---------------------------------------------------------------------------


def test_unanswered_exchange_times_out_and_frees_its_slot() -> None:
    rig = Rig()
    rig.time(0)
    assert len(rig.time(ANSWER_US)) == 8
    assert [*rig.complete.values()] == [False] * 8


def test_timeouts_narrow_the_number_of_exchanges_with_other_regions() -> None:
    rig = Rig(is_remote=True, is_busy=True)
    assert len(rig.time(0)) == 32
    rig.time(ANSWER_US)
    for number in range(4):
        view = rig.host.background.holdings.shared(2, number)
        rig.runs.add(ExchangeStart(2, view, b"", 0, PeerClocks(b"", is_proven=True)))
    rig.runner.wake()
    assert len(rig.time(2 * ANSWER_US - 1)) == 1


def repairing(**options) -> Rig:
    """Return a runner whose one exchange repairs 100 keys, one at a time, without any response."""
    rig = Rig(Limits(exchange_window=1), count=1, since=2, **options)
    _, (read,) = list_extra_keys(rig, 100)
    assert isinstance(read, ReplicaRead)
    assert rig.repairer.in_flight == 100
    return rig


def test_exchange_whose_repairs_get_no_response_does_not_wait_for_a_timeout_of_each() -> None:
    rig = repairing()
    rig.time(2 * ANSWER_US)
    assert rig.complete == {0: False}
    assert rig.repairer.in_flight == 0


def test_repairs_with_another_region_may_take_as_long_as_the_link_needs() -> None:
    rig = repairing(is_remote=True)
    assert len(rig.time(10 * ANSWER_US)) == 10
    assert rig.complete == {}


def test_aborting_an_exchange_ends_its_running_and_queued_repairs() -> None:
    rig = repairing()
    rig.runs.abort(lambda name: name[0] == 9)
    assert rig.repairer.in_flight == 100
    rig.runs.abort(lambda name: name[0] == 2)
    assert rig.repairer.in_flight == 0
    assert rig.time(2 * ANSWER_US) == []


def test_losing_the_peer_ends_running_and_queued_exchanges() -> None:
    rig = Rig()
    rig.time(0)
    rig.runs.abort(lambda name: name[0] == 2)
    assert rig.runs.in_flight == 0
    # Each is reported, because progress counts them all as running.
    assert [*rig.complete.values()] == [False] * 32
    assert rig.time(0) == []
    assert rig.runner.due_at == NEVER


def test_stopping_some_partitions_gives_their_slots_to_the_others_at_once() -> None:
    rig = Rig()
    rig.time(0)
    rig.runs.abort(lambda name: name[1] in (0, 31))
    assert rig.complete == {0: False, 31: False}
    assert rig.runs.in_flight == 30
    assert len(rig.time(0)) == 1


def test_response_with_wrong_number_of_hashes_aborts_the_exchange() -> None:
    rig = Rig()
    rig.respond(2, HashesResponse(rig.time(0)[0].id, True, (1, 2, 3)))
    assert rig.complete == {0: False}


def test_response_is_accepted_once_and_only_from_the_requested_peer() -> None:
    rig = Rig(count=1)
    (request,) = rig.time(0)
    response = HashesResponse(request.id, True, (1, *[0] * 31))
    rig.respond(3, response)
    rig.respond(2, response._replace(id=request.id + 999))
    assert rig.time(0) == []
    for _ in range(2):
        rig.respond(2, response)
    assert [*map(type, rig.time(0))] == [HashesRequest]


def test_queued_exchange_is_dropped_if_its_partition_becomes_unproven() -> None:
    rig = Rig()
    rig.host.replica.proofs.mark_unproven([Partition(0)])
    assert len(rig.time(0)) == 8
    assert rig.complete == {0: False}


def test_running_exchange_aborts_on_next_response_if_its_partition_becomes_unproven() -> None:
    rig = Rig(count=1)
    (request,) = rig.time(0)
    rig.host.replica.proofs.mark_unproven([Partition(0)])
    rig.respond(2, HashesResponse(request.id, True, tuple(range(32))))
    assert rig.complete == {0: False}
    assert rig.time(0) == []
