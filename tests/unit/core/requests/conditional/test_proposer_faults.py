"""Tests for Paxos rounds that meet deadlines, full disks, damage and outdated records."""

from __future__ import annotations

import pytest

from kvnode.core.keys import encode_key
from kvnode.core.messages.events import ErrorCode, Outcome, ReplicaRead, ReplicaWrite, WriteKind
from kvnode.core.requests.quorum.operations import OPERATION_ID_MAX
from kvnode.core.typed_keys import MEMBER_MARK
from kvnode.core.versions.paxos_note import ballot_of
from kvnode.core.writes.conditional import Conditional
from kvnode.core.writes.put import Delete, Put
from kvproto.formats.conditional import Action, Condition, ConditionalRequest, Verdict
from tests.support.core.cluster import Envelope, nothing
from tests.support.core.conditional import (
    PARTITION,
    attempt,
    call,
    conditional_cluster,
    purge,
    result_of,
)
from tests.unit.core.builders import KEY

READ, PUT, DELETE, ADD = Action


@pytest.fixture
def cluster():
    made = conditional_cluster(5)
    yield made
    for host in made.hosts.values():
        assert host.node.coordinator.in_flight == 0


def entry_node(cluster, entry):
    """Return the node to which the client sends a call."""
    others = [node for node in cluster.hosts if node not in cluster.replicas()]
    return {"first replica": cluster.replicas()[0], "no replica": others[0]}[entry]


def fill_disk(cluster, node):
    cluster[node].replica.note_disk_space(is_full=True, is_exhausted=False)


@pytest.mark.parametrize("shares_the_round", [True, False])
def test_a_write_that_times_out_during_prepare_is_not_applied_afterwards(cluster, shares_the_round):
    request = ConditionalRequest(PUT, value=b"late", is_first=True)
    hasty = cluster.write_request(Conditional.of(request))._replace(
        deadline_us=cluster.now + 20_000
    )
    patient = attempt(cluster, READ)
    for writes in [(hasty, patient)] if shares_the_round else [(hasty,), (patient,)]:
        cluster.send(*writes)
    delayed = [*cluster.network]
    cluster.network.clear()
    cluster.advance(0.04)
    assert result_of(cluster, hasty).outcome is Outcome.NOT_APPLIED
    cluster.network += delayed
    cluster.deliver()
    assert result_of(cluster, patient)[:3] == (Verdict.WON, 0, None)
    assert call(cluster, READ).value is None


@pytest.mark.parametrize("entry", ["first replica", "no replica"])
def test_a_replica_with_a_full_disk_leaves_a_key_that_it_lacks_to_the_next(cluster, entry):
    fill_disk(cluster, cluster.replicas()[0])
    to = entry_node(cluster, entry)
    won = call(cluster, PUT, value=b"v", to=to)
    assert call(cluster, READ, to=to).value == b"v"
    assert call(cluster, DELETE, Condition.VERSION, version=won.version, to=to)[0] is Verdict.WON


def test_a_delete_succeeds_although_all_disks_are_full(cluster):
    call(cluster, PUT, value=b"v")
    for node in cluster.replicas():
        fill_disk(cluster, node)
    assert call(cluster, DELETE, Condition.PRESENT).verdict is Verdict.WON


@pytest.mark.parametrize("entry", ["first replica", "no replica"])
def test_a_replica_with_a_damaged_record_leaves_the_call_to_the_next(cluster, entry):
    call(cluster, ADD, amount=1, is_exclusive=True)
    cluster[cluster.replicas()[0]].damage()
    cluster.drops = lambda _sender, _receiver, message: message.id > OPERATION_ID_MAX  # No repair.
    result = call(cluster, ADD, amount=1, is_exclusive=True, to=entry_node(cluster, entry))
    assert result.value == b"2"


@pytest.mark.parametrize(("action", "is_exclusive"), [(READ, False), (PUT, False), (PUT, True)])
def test_calls_fail_at_once_until_a_put_replaces_the_only_replicas_damaged_record(
    action, is_exclusive
):
    cluster = conditional_cluster(1)
    call(cluster, PUT, value=b"v")
    cluster[cluster.replicas()[0]].damage()
    failure = call(cluster, action, is_exclusive=is_exclusive)
    assert (failure.code, failure.outcome) == (ErrorCode.CORRUPT_DATA, Outcome.NOT_APPLIED)
    assert "damaged or unreadable on its only replica" in failure.message
    assert cluster[1].node.coordinator.in_flight == 0
    cluster.run(cluster.write_request(Put(b"new"))._replace(w=1))
    assert call(cluster, READ).value == b"new"


def test_a_purged_value_that_returns_to_the_proposer_does_not_revive_the_key(cluster):
    first, second, _ = cluster.replicas()
    call(cluster, PUT, value=b"old", to=first)
    old = cluster[first].stored()[KEY]
    cluster.disconnect(first)
    call(cluster, DELETE, to=second)
    cluster.connect(first)
    call(cluster, READ)
    ballot = ballot_of(cluster[first].record().versions[0])
    for node in cluster.replicas():
        replica = cluster[node].replica
        replica.marks.raise_closed(PARTITION, ballot, replica.turn)
        purge(cluster, node)
    # Damage to another key costs the proposer its node clock and `closed`. A former replica then
    # hands over its outdated copy.
    cluster[first].replica.note_lost(KEY)
    handoff = ReplicaWrite(0, KEY, old, cluster.now + 1, WriteKind.HANDOFF, 0)
    cluster.network.append(Envelope(entry_node(cluster, "no replica"), first, handoff))
    cluster.deliver()
    assert cluster[first].record().versions[0].value == b"old"
    assert call(cluster, READ).value is None


def test_a_proposer_that_has_lost_its_proposal_to_damage_does_not_count_itself(cluster):
    first, second, third = cluster.replicas()
    call(cluster, ADD, amount=1, is_exclusive=True)
    slow = attempt(cluster, ADD, amount=1, is_exclusive=True)
    cluster.send(slow)
    accepts = [each for each in cluster.network if each[1] == second]
    own = [each for each in cluster.network if each[1] == first]
    cluster.network.clear()
    cluster.network += own
    cluster.deliver()
    # The record is restored from the other replicas before the proposal has reached them.
    cluster[first].damage()
    cluster.network.append(Envelope(third, first, ReplicaRead(1, KEY, cluster.now + 1, b"")))
    cluster.deliver()
    assert cluster[first].record().versions[0].value == b"1"
    cluster.network += accepts
    cluster.deliver()
    assert result_of(cluster, slow).value == b"2"
    assert call(cluster, ADD, amount=1, is_exclusive=True).value == b"3"


@pytest.mark.parametrize(
    ("late", "since", "expected"),
    [((PUT, Condition.NONE, b"late"), Delete(), None), ((DELETE,), Put(b"since"), b"since")],
)
def test_a_proposer_that_resumes_undoes_no_later_write_of_a_member(late, since, expected):
    cluster, member = conditional_cluster(), encode_key("default", b"k", MEMBER_MARK + b"hfield")
    first, second, _ = cluster.replicas(member)
    cluster.put(member, b"before")
    cluster.advance(0.01)
    cluster.hold(lambda _sender, receiver, _message: receiver == first)
    cluster.run(attempt(cluster, *late, key=member, is_raw=True), to=first)  # PREPARE waits.

    cluster.advance(0.01)
    cluster.hold(nothing)
    cluster.drops = lambda _sender, receiver, _message: receiver == first
    cluster[second].node.coordinator.on_slow_peers(frozenset({first}))
    assert call(cluster, *late, key=member, is_raw=True, to=second).verdict is Verdict.WON
    cluster.advance(0.01)
    cluster.run(cluster.write_request(since, member), to=second)
    cluster.advance(0.01)
    cluster.drops = nothing
    cluster.release()
    cluster.advance(1)
    assert [cluster.get(member, to=node, r=3).value for node in cluster.hosts] == [expected] * 3
