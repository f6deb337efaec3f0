"""A node attributes exceptions to the right background job, and a paused job does nothing."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.jobs.antientropy.responder import ExchangeResponder
from kvnode.core.jobs.antientropy.schedule import ExchangeSchedule
from kvnode.core.jobs.conflicts.pruning import Pruner
from kvnode.core.jobs.conflicts.settler import Settler
from kvnode.core.jobs.rebalance.rebalancer import Rebalancer
from kvnode.core.messages.background import (
    BackgroundRequests,
    RootsRequest,
    RootsResponse,
    StateRequest,
    StateResponse,
)
from kvnode.core.messages.events import (
    PeerDown,
    PeerRequests,
    PeerUp,
    ReplicaRead,
    ReplicaWriteReply,
    Status,
    TopologyChanged,
)
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.member_status import MemberStatus
from kvnode.core.tasks.failures import JobFailed, JobFailure, JobName
from kvnode.core.tasks.request_tags import job_tag
from tests.support.core.single_node import single_node
from tests.support.processes.buggy_node import COMPONENTS, PlantedBug
from tests.unit.core.builders import KEY, SECOND_US, at, record, replica_write, topology, version

PEER = 2
RESUMES_AT = at(10 * SECOND_US)
NEXT_TOPOLOGY = replace(topology(3), epoch=topology(3).epoch + 1)
REPAIR = replica_write(record(version("a1")), id=job_tag(JobName.ANTI_ENTROPY))
HINT = REPAIR._replace(id=job_tag(JobName.HANDOFF))
RECOVERY_READ = ReplicaRead(job_tag(JobName.SCRUBBING), KEY, at(SECOND_US), b"")
STATE = StateRequest(1, KEY, 1, b"")

# The job, a method in which it has a bug, and an event that calls this method.
BUGS = [
    *((name, component, "run", PeerUp(PEER)) for name, component in COMPONENTS.items()),
    (JobName.ANTI_ENTROPY, ExchangeSchedule, "on_up", PeerUp(PEER)),
    (JobName.SETTLING, Settler, "on_down", PeerDown(PEER)),
    (JobName.REBALANCING, Rebalancer, "on_topology", TopologyChanged(NEXT_TOPOLOGY)),
    (JobName.SETTLING, Pruner, "keys_for", BackgroundRequests(PEER, [STATE])),
    (
        JobName.ANTI_ENTROPY,
        ExchangeResponder,
        "on_request",
        BackgroundRequests(PEER, [RootsRequest(1, ())]),
    ),
    (JobName.SETTLING, Pruner, "on_request", BackgroundRequests(PEER, [STATE])),
    (JobName.ANTI_ENTROPY, Replica, "on_write", PeerRequests(PEER, [REPAIR], (), ())),
    (JobName.HANDOFF, Replica, "on_write", PeerRequests(PEER, [HINT], (), ())),
    (JobName.SCRUBBING, Replica, "on_read", PeerRequests(PEER, (), [RECOVERY_READ], ())),
]
each_bug = pytest.mark.parametrize(
    ("job", "owner", "method", "event"),
    BUGS,
    ids=[f"{job}-{owner.__name__}.{method}" for job, owner, method, _ in BUGS],
)


def raise_bug(*_, **__):
    raise PlantedBug


def run_into_bug(_):
    yield raise_bug()


def with_paused(job):
    return single_node(job_failures={job: JobFailure(1, RESUMES_AT, "PlantedBug")})


def sent(turn, peer=PEER):
    return [*turn.out.peers.get(peer, ()), *turn.out.held_peers.get(peer, ())]


@each_bug
def test_an_exception_is_attributed_to_its_job(monkeypatch, job, owner, method, event):
    monkeypatch.setattr(owner, method, run_into_bug if method == "run" else raise_bug)
    with pytest.raises(JobFailed) as failed:
        single_node().turn(event)
    assert failed.value.job is job
    assert isinstance(failed.value.__cause__, PlantedBug)


@each_bug
def test_a_paused_job_is_not_called_until_it_resumes(monkeypatch, job, owner, method, event):
    monkeypatch.setattr(owner, method, run_into_bug if method == "run" else raise_bug)
    host = with_paused(job)
    host.turn(event)
    assert host.node.next_wake() <= RESUMES_AT
    with pytest.raises(JobFailed):
        host.turn(now=RESUMES_AT)
        host.turn(event, now=RESUMES_AT)


def test_an_exception_in_a_clients_write_is_not_blamed_on_a_job(monkeypatch):
    monkeypatch.setattr(Replica, "on_write", raise_bug)
    with pytest.raises(PlantedBug):
        single_node().turn(PeerRequests(PEER, [REPAIR._replace(id=3)], (), ()))


def test_requests_for_a_paused_job_are_refused_while_other_jobs_are_served():
    host = with_paused(JobName.ANTI_ENTROPY)
    requests = BackgroundRequests(
        PEER, [RootsRequest(1, ()), StateRequest(2, KEY, topology(3).epoch, b"")]
    )
    replies = sent(host.turn(requests, PeerRequests(PEER, [REPAIR], (), ())))
    assert RootsResponse(1, ()) in replies
    assert ReplicaWriteReply(REPAIR.id, Status.REFUSED_LOAD, b"") in replies
    assert [reply.is_known for reply in replies if isinstance(reply, StateResponse)] == [True]
    assert KEY not in host.stored()
    host.turn(PeerRequests(PEER, [HINT], (), ()))
    assert KEY in host.stored()


def test_a_resumed_job_learns_of_the_peers_and_the_topology_that_it_missed():
    host = with_paused(JobName.REBALANCING)
    host.turn(PeerUp(2), PeerUp(3), TopologyChanged(NEXT_TOPOLOGY), PeerDown(3))
    turn = host.turn(now=RESUMES_AT)
    epochs = {
        peer: [each.epoch for each in sent(turn, peer) if isinstance(each, MemberStatus)]
        for peer in (2, 3)
    }
    assert epochs == {2: [NEXT_TOPOLOGY.epoch], 3: []}


def test_a_member_cannot_finish_leaving_while_settling_is_paused():
    def claims_to_keep_data(host):
        turn = host.turn(TopologyChanged(NEXT_TOPOLOGY), PeerUp(PEER))
        (status,) = [each for each in sent(turn) if isinstance(each, MemberStatus)]
        return status.keeps

    assert claims_to_keep_data(with_paused(JobName.SETTLING))
    assert not claims_to_keep_data(single_node())
