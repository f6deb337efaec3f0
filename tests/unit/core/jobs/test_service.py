"""Tests for how a node routes events to its background services, and when it runs them."""

from __future__ import annotations

import pytest

from kvnode.core.background_messages import BackgroundRequests, BackgroundResponses, RootsResponse
from kvnode.core.batch import Family
from kvnode.core.constants import SERVICE_DELAY_US
from kvnode.core.jobs.failures import JobName
from kvnode.core.jobs.service import Needs, Service, job_of_request
from kvnode.core.messages import (
    PeerReplies,
    PeerRequests,
    PeerUp,
    ReplicaReadReply,
    ReplicaWriteReply,
    Scanned,
    Status,
    SyncedUpTo,
)
from kvnode.core.paxos.proposal import Proposal
from kvnode.core.quorum.operations import OPERATION_ID_MAX
from kvnode.core.ring.changes import CreateKeyspace
from kvnode.core.versions.record import encode
from tests.support.core.services import registry
from tests.support.core.single_node import ME, ops, single_node, writes
from tests.unit.core.builders import (
    KEY,
    SECOND_US,
    at,
    get,
    owned_by,
    put,
    record,
    replica_write,
    version,
)


class Ping:
    id = 1


class Probe(Service):
    """A service that records its calls."""

    job = JobName.CLEANUP
    serves = (Ping,)

    def __init__(self, services):
        super().__init__(services)
        self.new_id, self.received, self.runs, self.wakes_at = self._new_id, [], 0, None

    def on_time(self, tick):
        self.runs += 1

    def next_wake(self):
        return self.wakes_at

    def needs(self, message):
        return Needs([KEY])

    def receive(self, *arguments):
        self.received.append(arguments[-2])

    on_scanned = on_request = on_response = on_read_reply = on_write_reply = receive


def probed(**options):
    """Return a node that has run its services once, and a probe among them."""
    host = single_node(**options)
    probe = Probe(host.node.background.registry)
    host.turn(PeerUp(2), PeerUp(3))
    probe.runs = 0
    return host, probe


def test_new_service_receives_the_results_for_its_ids_without_choosing_a_prefix():
    host, probe = probed()
    other = Probe(host.node.background.registry)
    scanned = Scanned(probe.new_id(), [])
    response = RootsResponse(probe.new_id(), ())
    written = ReplicaWriteReply(probe.new_id(), Status.DONE, b"")
    read = ReplicaReadReply(probe.new_id(), Status.DONE, b"", False)
    host.turn(scanned, BackgroundResponses(2, [response]), PeerReplies(2, [written], [read]))
    assert probe.received == [scanned, response, written, read]
    assert other.received == []
    assert probe.runs == 1


def test_service_receives_the_requests_that_it_serves_with_the_records_that_it_needs():
    host, probe = probed()
    event = BackgroundRequests(2, [ping := Ping()])
    assert host.node.plan([event]).records == [KEY]
    host.turn(event)
    assert probe.received == [ping]


def test_registry_has_ids_for_many_more_than_sixteen_services():
    services = registry(actor=(1 << 63) - 1)
    for probe in [Probe(services) for _ in range(255)]:
        request_id = probe.new_id()
        assert OPERATION_ID_MAX < request_id < 1 << 64
        assert services.owner_of(request_id) is probe


def test_late_result_for_an_earlier_process_is_ignored():
    def first_scan(host):
        host.node.replica.trees.mark_unknown(host.node.replica.trees.partition_of(KEY))
        (scan,) = [each for each in host.turn().out.scans if each.family is Family.RECORDS]
        return scan

    earlier, host = single_node(actor=1), single_node(actor=3)
    late = first_scan(earlier)
    current = first_scan(host)
    host.turn(Scanned(late.id, []))
    assert host.node.replica.trees.unknown
    host.turn(Scanned(current.id, []))
    assert not host.node.replica.trees.unknown


@pytest.mark.parametrize(
    ("label", "job"),
    [
        (0b0111, JobName.SETTLING),
        (0b1000, JobName.HANDOFF),
        (0b1010, JobName.ANTI_ENTROPY),
        (0b1101, JobName.SCRUBBING),
        (0b1111, JobName.SCRUBBING),
    ],
)
def test_request_of_a_released_version_is_attributed_to_its_job(label, job):
    assert job_of_request(label << 60 | (1 << 56) - 1) is job


def test_client_operations_run_no_service_and_set_no_timer():
    host, probe = probed()
    due_at = host.node.background.registry.due_at
    host.turn(PeerRequests(2, [replica_write(record(version("b1", ms=-1)), "b1")]))
    for number in range(1, 20):
        events = [SyncedUpTo(number), ops(gets=[get()], puts=[put(id=number)])]
        host.turn(*events, now=at(number * SERVICE_DELAY_US))
    assert probe.runs == 0
    assert host.node.background.registry.due_at == due_at


def test_service_runs_when_its_timer_is_due():
    host, probe = probed()
    probe.wakes_at = at(700)
    host.turn(PeerUp(2))
    assert host.node.next_wake() == at(700)
    host.turn(now=at(699))
    assert probe.runs == 1
    host.turn(now=at(700))
    assert probe.runs == 2


def test_services_run_shortly_after_a_write_opens_a_conflict():
    host, probe = probed()
    conflict = record(version("b1", b"one"), version("c1", b"two"))
    host.turn(PeerRequests(2, [replica_write(conflict, "b1")]))
    assert host.node.replica.conflicts.open == 1
    assert (probe.runs, host.node.next_wake()) == (0, at(SERVICE_DELAY_US))
    host.turn(now=at(SERVICE_DELAY_US))
    assert probe.runs == 1
    host.turn(now=at(SERVICE_DELAY_US + 1))
    assert host.node.next_wake() > at(3 * SERVICE_DELAY_US)


def test_services_run_shortly_after_a_write_stores_a_hint():
    host, _ = probed(members=5)
    key = owned_by(host.node.topology, ME, is_owner=False)
    owner = host.node.fallback.owners_of(key)[0]
    state = record(version("b1", key=key))
    write = replica_write(state, "b1", key=key, record=encode(key, state), fallback_for=owner)
    turn = host.turn(PeerRequests(2, [write]))
    assert Family.HINTS in [family for family, _, _ in turn.batch.changes]
    assert host.node.next_wake() == at(SERVICE_DELAY_US)


def test_services_run_in_the_turn_that_finds_a_damaged_record():
    host, probe = probed()
    host.stored()[KEY] = b"xx"
    host.turn(writes("b1"))
    assert probe.runs == 1


@pytest.mark.parametrize(
    "command",
    [
        lambda node: node.handoff.hurry(),
        lambda node: node.background.schedule.kick(at(0)),
        lambda node: node.propose(
            Proposal(b"id", [CreateKeyspace("carts", {})], at(SECOND_US), lambda _: None)
        ),
    ],
    ids=["deliver hints", "repair", "change the topology"],
)
def test_operator_command_runs_the_services_in_the_next_turn_of_a_client(command):
    host, probe = probed()
    command(host.node)
    host.turn(ops(gets=[get()]))
    assert probe.runs == 1


def test_only_services_that_need_no_disk_space_run_while_the_disk_is_full():
    host, probe = probed()
    host.node.replica.has_reserve = False
    probe.wakes_at = at(5)
    host.turn(PeerUp(2))
    assert (probe.runs, host.node.next_wake()) == (0, at(SECOND_US))
    probe.needs_disk_space = False
    host.turn(now=at(SECOND_US))
    assert probe.runs == 1
