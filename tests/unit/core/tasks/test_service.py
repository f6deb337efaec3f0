"""Tests for how a node routes events to its background services, and when it runs them."""

from __future__ import annotations

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.constants import SERVICE_DELAY_US
from kvnode.core.membership.paxos.proposal import Proposal
from kvnode.core.messages.background import (
    BackgroundResponses,
    RootsRequest,
    RootsResponse,
)
from kvnode.core.messages.events import (
    PeerReplies,
    PeerRequests,
    PeerUp,
    ReplicaReadReply,
    ReplicaWriteReply,
    Status,
    SyncedUpTo,
)
from kvnode.core.ring.changes import CreateKeyspace
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.service import Service
from kvnode.core.tasks.steps import Ask, Sleep, Until
from kvnode.core.tasks.supervisor import Supervisor
from kvnode.core.versions.record import encode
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
    """A service that counts the turns in which tasks run, and records its requests."""

    job = JobName.CLEANUP
    serves = (Ping,)

    def __init__(self, runner):
        super().__init__(runner)
        self.received, self.turns = [], []

    @property
    def runs(self):
        return len({id(out) for out in self.turns})

    def run(self):
        yield Until(lambda: self.turns.append(self.tick.out))

    def keys_for(self, request):
        return [KEY]

    def on_request(self, sender, request):
        self.received.append(request)

    def start(self, step):
        """Start a task that records the result of one step."""

        def task():
            self.received.append((yield step))

        self.new_group().start(None, task())


def probed(**options):
    """Return a node whose services have come to rest, and a probe among them."""
    host = single_node(**options)
    probe = Probe(host.node.runner)
    probe.restart()
    host.run(PeerUp(2), PeerUp(3))
    probe.turns.clear()
    return host, probe


@pytest.mark.parametrize(
    "event",
    [
        lambda number: BackgroundResponses(2, [RootsResponse(number, ())]),
        lambda number: PeerReplies(2, writes=[ReplicaWriteReply(number, Status.DONE, b"")]),
        lambda number: PeerReplies(2, reads=[ReplicaReadReply(number, Status.DONE, b"", False)]),
    ],
    ids=["background response", "write response", "read response"],
)
def test_a_task_receives_its_responses_but_none_for_an_earlier_process(event):
    def asked(actor):
        host, probe = probed(actor=actor)
        probe.start(Ask({2: RootsRequest(0, ())}, SECOND_US))
        (request,) = host.turn().out.peers[2]
        return host, probe, request.id

    (_, _, earlier), (host, probe, current) = asked(1), asked(3)
    host.turn(event(earlier))
    assert probe.received == []
    host.turn(event(current))
    assert [responses[2].id for responses in probe.received] == [current]


def test_service_receives_the_requests_that_it_serves_and_names_their_records():
    host, probe = probed()
    supervisor, ping = Supervisor(host.node.runner, [probe], {}, 1), Ping()
    assert supervisor.keys_for(ping) == [KEY]
    supervisor.on_request(2, ping)
    assert probe.received == [ping]


def test_client_operations_run_no_service_and_set_no_timer():
    host, probe = probed()
    due_at = host.node.runner.due_at
    host.turn(PeerRequests(2, [replica_write(record(version("b1", ms=-1)), "b1")]))
    for number in range(1, 20):
        events = [SyncedUpTo(number), ops(gets=[get()], puts=[put(id=number)])]
        host.turn(*events, now=at(number * SERVICE_DELAY_US))
    assert probe.runs == 0
    assert host.node.runner.due_at == due_at


def test_service_runs_when_its_timer_is_due():
    host, probe = probed()
    probe.start(Sleep(at(700)))
    host.turn()
    assert host.node.next_wake() == at(700)
    host.turn(now=at(699))
    assert probe.received == []
    host.turn(now=at(700))
    assert probe.received == [None]


def test_services_run_shortly_after_a_write_opens_a_conflict():
    host, probe = probed()
    conflict = record(version("b1", b"one"), version("c1", b"two"))
    host.turn(PeerRequests(2, [replica_write(conflict, "b1")]))
    assert host.node.replica.conflicts.open == 1
    assert (probe.runs, host.node.next_wake()) == (0, at(SERVICE_DELAY_US))
    turn = host.turn(now=at(SERVICE_DELAY_US))
    assert probe.runs == 1
    host.run(*turn.out.resumes, now=at(SERVICE_DELAY_US + 1))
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
        lambda node: node.background.schedule.kick(at(0)),
        lambda node: node.propose(
            Proposal(b"id", [CreateKeyspace("carts", {})], at(SECOND_US), lambda _: None)
        ),
    ],
    ids=["repair", "change the topology"],
)
def test_operator_command_runs_the_services_in_the_next_turn_of_a_client(command):
    host, probe = probed()
    command(host.node)
    host.turn(ops(gets=[get()]))
    assert probe.runs == 1


def test_only_services_that_need_no_disk_space_run_while_the_disk_is_full():
    host, probe = probed()
    host.node.replica.has_reserve = False
    probe.start(Sleep(at(5)))
    probe.needs_disk_space = False
    probe.start(Until(lambda: True))
    host.turn()
    assert (probe.received, host.node.next_wake()) == ([True], at(SECOND_US))
    host.node.replica.has_reserve = True
    for now in (SECOND_US, SECOND_US + 1):
        host.run(now=at(now))
    assert probe.received == [True, None]
