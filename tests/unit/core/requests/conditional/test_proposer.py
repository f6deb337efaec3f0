"""Tests for Paxos rounds among the cores of several nodes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.keys import encode_key
from kvnode.core.messages.events import (
    ClientWrite,
    ErrorCode,
    Outcome,
    PeerSuspect,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    WriteKind,
)
from kvnode.core.requests.conditional.proposer import BATCH_MAX
from kvnode.core.tasks.failures import JobName
from kvnode.core.versions.paxos_note import ballot_of
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.put import Delete, Put
from kvnode.core.writes.touch import Touch
from kvproto.formats.conditional import Action, Condition, Verdict
from kvproto.formats.reserved import MANIFEST_MARK
from tests.support.core.cluster import nothing
from tests.support.core.conditional import (
    PARTITION,
    attempt,
    call,
    complete,
    conditional_cluster,
    purge,
    result_of,
    stats,
)

READ, PUT, DELETE, ADD = Action


def is_accept(sender, receiver, message):
    return isinstance(message, ReplicaWrite) and message.kind is WriteKind.PROPOSAL


@pytest.fixture
def cluster():
    made = conditional_cluster(5)
    yield made
    for host in made.hosts.values():
        assert host.node.coordinator.in_flight == 0
        assert not host.node.coordinator.conditional.queues.rounds


def test_only_the_first_put_if_absent_succeeds(cluster):
    won = call(cluster, PUT, Condition.ABSENT, b"ada")
    lost = call(cluster, PUT, Condition.ABSENT, b"bob")
    assert won.verdict is Verdict.WON
    assert lost[:3] == (Verdict.UNRECORDED, won.version, b"ada")
    assert [cluster[node].record().versions[0].value for node in cluster.replicas()] == [b"ada"] * 3


def test_every_node_passes_a_call_to_the_first_replica(cluster):
    numbers = [call(cluster, ADD, amount=1, to=node).value for node in cluster.hosts]
    assert numbers == [b"1", b"2", b"3", b"4", b"5"]
    assert [node for node in cluster.hosts if stats(cluster, node).ballots] == [
        cluster.replicas()[0]
    ]


def test_nodes_pass_a_call_to_the_second_replica_if_the_first_is_slow(cluster):
    first, second, _ = cluster.replicas()
    others = [node for node in cluster.hosts if node != first]
    for node in others:
        cluster[node].node.coordinator.on_slow_peers(frozenset({first}))
    for node in others:
        call(cluster, ADD, amount=1, to=node)
    assert [node for node in cluster.hosts if stats(cluster, node).ballots] == [second]


def test_a_write_takes_two_round_trips_and_a_later_read_one(cluster):
    call(cluster, PUT, value=b"v")
    assert (stats(cluster).prepares, stats(cluster).accepts) == (1, 1)
    assert call(cluster, READ).value == b"v"
    assert (stats(cluster).prepares, stats(cluster).accepts) == (2, 1)


def test_exclusive_writes_skip_prepare_after_the_first_but_reads_never_do(cluster):
    for _ in range(3):
        call(cluster, ADD, amount=1, is_exclusive=True)
    assert (stats(cluster).prepares, stats(cluster).accepts) == (1, 3)
    assert call(cluster, READ, is_exclusive=True).value == b"3"
    assert stats(cluster).prepares == 2


def test_waiting_operations_share_rounds(cluster):
    writes = [attempt(cluster, ADD, amount=1, is_exclusive=True) for _ in range(BATCH_MAX + 10)]
    cluster.send(*writes)
    cluster.deliver()
    results = [result_of(cluster, write) for write in writes]
    assert [int(result.value) for result in results] == [*range(1, BATCH_MAX + 11)]
    assert sorted({result.version for result in results}) == [each.version for each in results]
    assert (stats(cluster).prepares, stats(cluster).accepts) == (1, 2)


def test_a_retry_at_another_proposer_is_answered_from_the_receipt(cluster):
    first = attempt(cluster, PUT, Condition.ABSENT, b"ada")
    won = complete(cluster, first)
    cluster.disconnect(cluster.replicas()[0])
    retry = attempt(cluster, PUT, Condition.ABSENT, b"ada", like=first)
    assert complete(cluster, retry, to=cluster.replicas()[1]) == won


def test_a_proposal_that_a_read_has_missed_can_never_be_chosen(cluster):
    first, second, _ = cluster.replicas()
    cluster.drops = is_accept
    write = attempt(cluster, PUT, Condition.ABSENT, b"ada")
    cluster.send(write)
    cluster.deliver()
    cluster.disconnect(first)
    cluster.drops = nothing
    assert result_of(cluster, write).outcome is Outcome.UNCERTAIN
    assert cluster[first].record().versions[0].value == b"ada"

    assert call(cluster, READ, to=second).value is None
    cluster.connect(first)
    assert call(cluster, READ, to=first).value is None
    assert all(cluster[node].record().versions[0].is_tombstone for node in cluster.replicas())


def test_a_proposer_with_an_outdated_ballot_reads_the_key_again(cluster):
    first, second, _ = cluster.replicas()
    call(cluster, ADD, amount=1, is_exclusive=True)
    cluster.disconnect(first)
    assert call(cluster, ADD, amount=10, is_exclusive=True, to=second).value == b"11"
    cluster.connect(first)
    write = attempt(cluster, ADD, amount=100, is_exclusive=True)
    cluster.send(write)
    cluster.advance(0.05)
    assert result_of(cluster, write).value == b"111"


def test_a_read_of_a_version_from_another_ballot_writes_it_back_unchanged(cluster):
    written = call(cluster, PUT, value=b"v", ttl_ms=60_000)
    (before,) = cluster[cluster.replicas()[1]].record().versions
    cluster.install(replace(cluster.topology, epoch=2))
    cluster.advance(1)
    assert call(cluster, READ)[1:] == (written.version, b"v", before.expires_ms)
    (after,) = cluster[cluster.replicas()[1]].record().versions
    assert ballot_of(after) > ballot_of(before)
    assert (after.timestamp, after.expires_ms) == (before.timestamp, before.expires_ms)


def test_a_call_without_a_majority_is_refused_at_once_and_names_the_nodes(cluster):
    for node in cluster.replicas()[1:]:
        cluster.disconnect(node)
    failure = call(cluster, PUT, value=b"v")
    assert (failure.code, failure.outcome) == (ErrorCode.UNAVAILABLE, Outcome.NOT_APPLIED)
    down = " and ".join(f"n{node}" for node in sorted(cluster.replicas()[1:]))
    assert failure.message == (
        f"conditional calls need 2 of the key's 3 replicas, and 1 is reachable; {down} are down"
    )
    assert not cluster[cluster.replicas()[0]].record().versions


def test_a_replica_that_is_catching_up_leaves_the_call_to_the_next(cluster):
    first, second, _ = cluster.replicas()
    cluster[first].replica.mark_unproven([PARTITION])
    for node in cluster.hosts:
        assert call(cluster, ADD, amount=1, to=node).verdict is Verdict.WON
    assert (stats(cluster, first).ballots, stats(cluster, second).ballots) == (0, 1)


def test_prepare_goes_to_another_replica_if_one_is_suspected(cluster):
    first = cluster.replicas()[0]
    call(cluster, PUT, value=b"v")
    cluster.sent.clear()
    write = attempt(cluster, READ)
    cluster.send(write)
    (silent,) = [to for _, to, message in cluster.sent if isinstance(message, ReplicaRead)]
    cluster.drops = lambda sender, receiver, message: receiver == silent
    cluster.deliver()
    assert write.id not in cluster.results
    cluster.turn(first, PeerSuspect(silent))
    cluster.deliver()
    assert result_of(cluster, write).value == b"v"


def test_a_forwarded_call_is_never_sent_to_a_second_replica(cluster):
    outsider = next(node for node in cluster.hosts if node not in cluster.replicas())
    write = attempt(cluster, PUT, value=b"v")
    cluster.send(write, to=outsider)
    cluster.turn(outsider, PeerSuspect(cluster.replicas()[0]))
    assert result_of(cluster, write).outcome is Outcome.UNCERTAIN
    cluster.deliver()
    assert sum(isinstance(message, ClientWrite) for _, _, message in cluster.sent) == 1


def test_a_write_that_is_proposed_but_not_accepted_ends_as_uncertain(cluster):
    cluster.drops = is_accept
    write = attempt(cluster, PUT, value=b"v")
    cluster.send(write)
    cluster.advance(5.1)
    failure = result_of(cluster, write)
    assert (failure.code, failure.outcome) == (ErrorCode.UNCERTAIN, Outcome.UNCERTAIN)
    assert "has not responded" in failure.message


def test_a_proposed_write_whose_receipt_was_replaced_ends_as_uncertain(cluster):
    cluster.drops = lambda sender, receiver, message: isinstance(message, ReplicaWriteReply)
    write = attempt(cluster, ADD, amount=1)
    cluster.send(write)
    cluster.deliver()
    cluster.drops = nothing
    cluster.advance(0.01)
    cluster.run(cluster.write_request(Put(b"5")))
    cluster.advance(0.6)
    assert result_of(cluster, write)[1:3] == (ErrorCode.UNCERTAIN, Outcome.UNCERTAIN)


def test_a_lost_accept_is_sent_again_and_the_write_is_applied_once(cluster):
    cluster.drops = is_accept
    write = attempt(cluster, ADD, amount=1)
    cluster.send(write)
    cluster.deliver()
    cluster.drops = nothing
    cluster.advance(0.6)
    assert result_of(cluster, write).value == call(cluster, READ).value == b"1"


@pytest.mark.parametrize("keyspace", ["default", "periodic"])
def test_promises_and_acceptances_wait_for_the_log_in_every_keyspace(keyspace):
    cluster, turns = conditional_cluster(), []
    cluster.on_turn = lambda _, turn: turns.append(turn)
    call(cluster, PUT, value=b"v", key=encode_key(keyspace, b"k"))
    held = [each for turn in turns for box in turn.out.held_peers.values() for each in box]
    reply = ReplicaReadReply | ReplicaWriteReply
    assert len(cluster.messages(reply)) == sum(isinstance(each, reply) for each in held) == 6


def test_a_call_sees_earlier_plain_writes_and_a_plain_write_replaces_a_proposal(cluster):
    cluster.run(cluster.write_request(Put(b"plain")))
    assert call(cluster, PUT, Condition.EQUALS, b"new", expected=b"plain").verdict is Verdict.WON
    cluster.advance(0.01)
    cluster.run(cluster.write_request(Touch(cluster.wall_ms + 9_000)))
    assert call(cluster, READ)[2:] == (b"new", cluster.wall_ms + 9_000)
    cluster.run(cluster.write_request(Delete()))
    assert call(cluster, READ).value is None


def test_a_late_duplicate_of_a_plain_put_does_not_revive_a_conditionally_deleted_key(cluster):
    first, _, third = cluster.replicas()
    put = cluster.write_request(Put(b"job"))
    cluster.disconnect(third)
    cluster.run(put, to=first)
    assert call(cluster, DELETE, Condition.PRESENT).verdict is Verdict.WON
    cluster.connect(third)
    cluster.run(
        cluster.write_request(Put(b"job"), write_id=put.write_id, timestamp=put.timestamp), to=third
    )
    assert call(cluster, READ).value is None


@pytest.mark.parametrize(
    ("operation", "cause"),
    [(Put(MANIFEST_MARK + b"x"), "large value"), (Increment(b"1", 0), "counter")],
)
def test_counters_and_values_in_parts_are_refused(cluster, operation, cause):
    write = cluster.write_request(operation)
    writer = (cluster.wall_ms // 60_000 << 37).to_bytes(8) + (1).to_bytes(8)
    cluster.run(write._replace(write_id=writer))
    failure = call(cluster, READ)
    assert (failure.code, failure.outcome) == (ErrorCode.INVALID_REQUEST, Outcome.NOT_APPLIED)
    assert cause in failure.message


def test_a_raw_request_gets_a_counters_value_and_changes_nothing(cluster):
    write = cluster.write_request(Increment(b"7", 0))
    writer = (cluster.wall_ms // 60_000 << 37).to_bytes(8) + (1).to_bytes(8)
    cluster.run(write._replace(write_id=writer))
    result = call(cluster, DELETE, is_raw=True)
    assert result[:3] == (Verdict.UNSUITABLE, write.timestamp, b"7")
    assert stats(cluster).accepts == 0


def test_a_manifest_is_a_value_only_for_the_raw_requests_of_a_queue(cluster):
    manifest = MANIFEST_MARK + b"x"
    writes = [
        attempt(cluster, PUT, value=manifest, is_raw=True),
        attempt(cluster, READ),
        attempt(cluster, READ, is_raw=True),
    ]
    cluster.send(*writes)
    cluster.deliver()
    put, refused, read = (result_of(cluster, each) for each in writes)
    assert (put.verdict, read.value) == (Verdict.WON, manifest)
    assert refused.code is ErrorCode.INVALID_REQUEST


def test_the_first_call_is_refused_until_every_member_is_known_to_have_run():
    cluster = conditional_cluster(is_enabled=False, jobs=JobName)
    cluster.stop(cluster.replicas()[2])
    cluster.restart(cluster.replicas()[0])
    cluster.advance(3)  # The restarted node stops waiting for the missing member.
    failure = call(cluster, READ)
    assert (failure.code, failure.outcome) == (ErrorCode.UNAVAILABLE, Outcome.NOT_APPLIED)
    assert "up once" in failure.message


def test_a_failed_retry_stays_failed_after_the_expired_value_was_purged(cluster):
    call(cluster, PUT, value=b"lease", ttl_ms=100)
    cluster.advance(0.05)
    delayed = attempt(cluster, PUT, Condition.ABSENT, b"late")
    retry = attempt(cluster, PUT, Condition.ABSENT, b"late", like=delayed)
    assert complete(cluster, retry).verdict is Verdict.FAILED
    cluster.advance(0.1)
    for node in cluster.replicas():
        purge(cluster, node)
    assert complete(cluster, delayed).verdict is Verdict.FORGOTTEN
