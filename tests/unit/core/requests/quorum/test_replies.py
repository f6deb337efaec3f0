"""Tests for a read's replies: which count towards r, their merge, and which replicas are stale.

Nodes 1 to 3 replicate the key. Nodes 4 and 5 are fallbacks.
"""

from __future__ import annotations

import itertools

import pytest

from kvnode.core.messages.events import NodeNumber, ReplicaReadReply, Status
from kvnode.core.requests.quorum.replies import ReadReplies
from kvnode.core.versions.dvvset import EMPTY, Record
from kvnode.core.versions.record import Encoded, encode, metadata_of
from kvproto.formats.replica_answers import KEEPS_NOTHING
from tests.unit.core.builders import KEY, context, names, record, version

OWNERS = (1, 2, 3)
OLD = record(version("a1", ms=1))
NEW = record(version("b1", ms=2))
"""Concurrent with OLD, but with a later timestamp."""
AFTER = record(version("b1", ms=2), seen=context("a1", "b1"))


def with_replies(
    replies: dict[NodeNumber, Record | None], status: Status = Status.DONE
) -> ReadReplies:
    found = ReadReplies(KEY, OWNERS)
    for node, state in replies.items():
        receive(found, node, state, status)
    return found


def receive(
    found: ReadReplies, node: NodeNumber, state: Record | None, status: Status = Status.DONE
) -> None:
    data = Encoded(b"") if state is None else encode(KEY, state)
    found.add(node, ReplicaReadReply(7, status, data, False), 10 * node)


def merged(replies: dict[NodeNumber, Record | None]) -> Record:
    found = with_replies(replies)
    found.merge(in_full=False)
    return found.merged


# ---- which replies count -------------------------------------------------------------------------


def test_proven_replicas_and_fallbacks_with_a_hint_count_towards_r() -> None:
    found = with_replies({1: OLD, 2: None, 4: OLD})
    assert (found.usable, found.usable_owners) == (3, 2)
    assert found.at == {1: 10, 2: 20, 4: 40}


def test_fallback_without_a_hint_does_not_count() -> None:
    found = with_replies({4: None})
    assert (found.usable, found.answered) == (0, {})
    assert found.failed == {4: KEEPS_NOTHING}
    assert found.has(4)


def test_metadata_reply_resolves_to_the_matching_full_record() -> None:
    found = with_replies({1: OLD})
    for node, state in ((2, OLD), (3, NEW)):
        core = Encoded(metadata_of(encode(KEY, state)))
        found.add(node, ReplicaReadReply(7, Status.DONE, core, False), 10 * node)
    assert found.record_of(2) == found.record_of(1) == encode(KEY, OLD)
    assert found.record_of(3) == metadata_of(encode(KEY, NEW)), "nobody has sent all of it"


def test_reply_of_an_unproven_replica_is_recorded_but_does_not_count() -> None:
    found = with_replies({1: OLD}, Status.UNPROVEN)
    assert (found.usable, found.usable_owners, list(found.answered)) == (0, 0, [1])


@pytest.mark.parametrize("node", [1, 4])
def test_refusal_is_recorded_as_a_failure(node: NodeNumber) -> None:
    found = with_replies({node: None}, Status.ABSTAINED)
    assert (found.usable, found.answered, found.failed) == (0, {}, {node: "abstained"})


def test_node_considered_unreachable_counts_once_it_replies() -> None:
    found = ReadReplies(KEY, OWNERS)
    found.failed[1] = "unreached"
    receive(found, 1, OLD)
    assert (found.usable, found.failed) == (1, {})


def test_no_reply_is_recorded_initially() -> None:
    assert not ReadReplies(KEY, OWNERS).has(1)


@pytest.mark.parametrize("node", [1, 4])
def test_a_damaged_reply_turns_into_an_abstention(node: NodeNumber) -> None:
    found = with_replies({2: OLD})
    bad = Encoded(encode(KEY, NEW)[:-1] + b"#")
    found.add(node, ReplicaReadReply(7, Status.DONE, bad, False), 10)
    assert found.usable == 2
    found.merge(in_full=True)
    assert (found.usable, found.usable_owners, found.merged) == (1, 1, OLD)
    assert found.failed[node].startswith("damaged: ")


# ---- merging -------------------------------------------------------------------------------------


@pytest.mark.parametrize("order", list(itertools.permutations((1, 2, 4))))
def test_newer_hint_supersedes_older_replica_versions_in_any_order(
    order: tuple[NodeNumber, ...],
) -> None:
    states = {1: OLD, 2: OLD, 4: NEW}
    assert names(merged({node: states[node] for node in order})) == ["b1"]


def test_concurrent_versions_of_replicas_become_siblings() -> None:
    assert names(merged({1: OLD, 2: NEW})) == ["a1", "b1"]


def test_older_hint_supersedes_nothing() -> None:
    assert names(merged({1: NEW, 4: OLD})) == ["a1", "b1"]


def test_merge_of_absent_replies_is_empty() -> None:
    assert merged({1: None, 2: None}) == EMPTY


# ---- stale replicas ------------------------------------------------------------------------------


def test_replicas_that_differ_from_the_merge_are_stale_but_fallbacks_never_are() -> None:
    found = with_replies({1: OLD, 2: None, 3: AFTER, 4: OLD})
    found.merge(in_full=False)
    assert found.stale() == [1, 2]


def test_replica_is_stale_if_a_fallback_has_a_newer_version() -> None:
    found = with_replies({1: OLD, 4: NEW})
    found.merge(in_full=False)
    assert found.stale() == [1]


def test_no_replica_is_stale_if_all_replies_match() -> None:
    found = with_replies({1: OLD, 2: OLD, 4: OLD})
    found.merge(in_full=False)
    assert found.stale() == []


def test_replica_without_the_record_is_stale_even_if_all_others_agree() -> None:
    found = with_replies({1: OLD, 2: OLD, 3: None})
    found.merge(in_full=False)
    assert found.stale() == [3]


# ---- state that repairs return -------------------------------------------------------------------


def test_newer_state_from_a_repaired_replica_is_merged() -> None:
    found = with_replies({1: OLD, 2: OLD})
    found.merge(in_full=False)
    assert found.learn(encode(KEY, AFTER))
    assert found.merged == AFTER


def test_known_or_damaged_state_from_a_repair_is_ignored() -> None:
    found = with_replies({1: AFTER})
    found.merge(in_full=False)
    assert not found.learn(encode(KEY, OLD))
    assert not found.learn(Encoded(b"\x01garbage"))
    assert found.merged == AFTER


def test_one_replica_that_has_passed_the_watermark_covers_it() -> None:
    found = with_replies({1: OLD})
    assert not found.covers_watermark()
    found.add(2, ReplicaReadReply(7, Status.DONE, Encoded(b""), True), 10)
    assert found.covers_watermark()
