"""Tests that a replica logs and prunes siblings only if its state is still the one it reported."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.jobs.conflicts.pruning import digest
from kvnode.core.keys import encode_key
from kvnode.core.messages.background import (
    BackgroundRequests,
    Fence,
    LogLosers,
    Prune,
    StateRequest,
    StateResponse,
)
from kvnode.core.messages.events import Status
from kvnode.core.replica.tombstones import key_at
from kvnode.core.ring.topology import Resolve
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import check
from kvnode.core.versions.record import encode
from kvproto.formats.mergeable import mergeable_id
from tests.support.core.conflicts import merge_into
from tests.support.core.host import Host
from tests.unit.core.builders import (
    DEFAULT,
    KEY,
    WALL_MS,
    dot,
    dots,
    record,
    tombstone,
    topology,
    version,
)

STATE = record(version("a1"), version("b1", ms=1), version("c1", ms=2), votes=((1, "a1"),))
ASKER = 7


class Owned:
    """Sends requests to a replica that stores STATE."""

    def __init__(self, limits: Limits | None = None) -> None:
        self.owner = Host(1, topology(), limits or Limits(), actor=101)
        merge_into(self.owner, STATE)
        self.fence = Fence(1, self.owner.replica.actor, digest(encode(KEY, STATE)))

    def ask(self, request: Any, *, wall_ms: int = WALL_MS) -> Any:
        out = self.owner.turn(BackgroundRequests(ASKER, [request]), wall_ms=wall_ms).out
        assert ASKER not in out.peers, "an answer waits for the log"
        [answer] = out.held_peers[ASKER]
        assert answer.id == request.id
        return answer

    def state(self, **changes: Any) -> StateResponse:
        answer = self.ask(StateRequest(5, KEY, 1, b"")._replace(**changes))
        assert isinstance(answer, StateResponse)
        return answer

    def log(self, *, wall_ms: int = WALL_MS, **changes: Any) -> bool:
        request = LogLosers(6, KEY, self.fence, WALL_MS, dot("a1"), dots("b1", "c1"), "a rule")
        done: bool = self.ask(request._replace(**changes), wall_ms=wall_ms).is_done
        assert done or self.owner.conflict_log() == []
        return done

    def prune(self, **changes: Any) -> bool:
        self.owner.turn()  # Save what the test has changed directly.
        before = self.owner.contents()
        done: bool = self.ask(
            Prune(8, KEY, self.fence, dots("b1", "c1"))._replace(**changes)
        ).is_done
        assert done or self.owner.contents() == before
        return done


def test_state_response_has_the_actor_and_the_whole_record_with_votes() -> None:
    owned = Owned()
    reported = owned.state()
    assert reported == (5, True, owned.owner.replica.actor, False, encode(KEY, STATE))


def test_state_response_omits_the_record_if_the_digest_matches() -> None:
    owned = Owned()
    reported = owned.state(digest=owned.fence.digest)
    assert (reported.is_known, reported.is_same, reported.record) == (True, True, b"")


def test_state_response_for_an_absent_key_has_no_record() -> None:
    reported = Owned().state(key=encode_key("default", b"2"), digest=digest(b"x"))
    assert (reported.is_known, reported.is_same, reported.record) in (
        (True, False, b""),
        (False, False, b""),
    )


def test_votes_change_the_record_digest() -> None:
    voted = STATE._replace(votes=())
    assert digest(encode(KEY, voted)) != digest(encode(KEY, STATE))


def test_state_is_unknown_on_epoch_mismatch_damaged_record_or_unproven_replica() -> None:
    owned = Owned()
    assert not owned.state(epoch=2).is_known
    owned.owner.damage()
    assert not owned.state().is_known
    owned = Owned()
    owned.owner.replica.mark_unproven(owned.owner.replica.proofs.owned())
    assert not owned.state().is_known


def test_state_is_unknown_for_an_unknown_keyspace() -> None:
    assert not Owned().state(key=encode_key("unheard-of", b"k")).is_known


def test_replica_refuses_to_settle_a_keyspace_that_keeps_siblings() -> None:
    """In a rolling restart, the settling node may be the last to get the new setting."""
    owned = Owned()
    kept = replace(DEFAULT, resolve=Resolve.SIBLINGS)
    owned.owner.replica.follow(topology(keyspaces=[kept]))
    assert not owned.log()
    assert not owned.prune()


def test_in_a_keyspace_that_keeps_siblings_a_newer_delete_can_win_but_not_lose() -> None:
    owned = Owned()
    owned.owner.replica.follow(topology(keyspaces=[replace(DEFAULT, resolve=Resolve.SIBLINGS)]))
    merge_into(owned.owner, record(tombstone("d1", ms=3)))
    owned.fence = owned.fence._replace(digest=digest(owned.state().record))
    assert not owned.prune(losers=dots("b1", "c1", "d1"))
    assert owned.prune(losers=dots("a1", "b1", "c1"))


def test_logging_losers_stores_their_values_and_leaves_the_record_unchanged() -> None:
    owned = Owned()
    assert owned.log()
    entries = owned.owner.conflict_log()
    assert [entry.loser.versions[0].dot for entry in entries] == list(dots("b1", "c1"))
    assert {(e.winner, e.rule, e.time_ms) for e in entries} == {(dot("a1"), "a rule", WALL_MS)}
    assert owned.owner.record() == STATE


def test_pruned_losers_remain_covered_by_the_context() -> None:
    owned = Owned()
    assert owned.prune()
    held = owned.owner.record()
    check(held)
    assert (held.versions, held.context) == (STATE.versions[:1], STATE.context)


def test_record_pruned_down_to_a_tombstone_enters_the_tombstone_index() -> None:
    owned = Owned()
    state = record(tombstone("a2"), version("b2"))
    merge_into(
        owned.owner, state._replace(context=record(*STATE.versions, *state.versions).context)
    )
    held = encode(KEY, owned.owner.record())
    fence = owned.fence._replace(digest=digest(held))
    assert owned.prune(fence=fence, losers=dots("b2"))
    assert [key_at(name) for name in owned.owner.stored(Family.TOMBSTONES)] == [KEY]


@pytest.mark.parametrize(
    "broken",
    [Fence(2, 0, b""), Fence(1, 1, b""), Fence(1, 0, b"another record")],
    ids=["epoch", "life", "record"],
)
def test_mismatch_in_any_fence_field_refuses_logging_and_pruning(broken: Fence) -> None:
    owned = Owned()
    fence = Fence(
        broken.epoch,
        broken.actor or owned.fence.actor,
        broken.digest or owned.fence.digest,
    )
    assert not owned.log(fence=fence)
    assert not owned.prune(fence=fence)


def test_unproven_replica_neither_logs_nor_prunes() -> None:
    owned = Owned()
    owned.owner.replica.mark_unproven(owned.owner.replica.proofs.owned())
    assert not owned.log()
    assert not owned.prune()


def test_loser_list_that_is_unknown_duplicated_empty_or_complete_is_refused() -> None:
    for losers in (dots("b1", "b2"), dots("b1", "b1"), (), dots("a1", "b1", "c1")):
        assert not Owned().prune(losers=losers)
    for losers in (dots("b1", "b2"), dots("b1", "b1"), (), dots("a1", "b1")):
        assert not Owned().log(losers=losers)
    assert not Owned().log(winner=dot("d1"))


def test_log_entry_time_too_far_in_the_future_or_past_is_refused() -> None:
    limits = Limits()
    half_ms = limits.conflict_log_ms // 2
    assert Owned().log(time_ms=WALL_MS + limits.max_skew_ms)
    assert not Owned().log(time_ms=WALL_MS + limits.max_skew_ms + 1)
    assert Owned().log(time_ms=WALL_MS - half_ms)
    assert not Owned().log(time_ms=WALL_MS - half_ms - 1)


def test_losers_are_not_logged_if_the_disk_or_the_log_is_full() -> None:
    owned = Owned()
    owned.owner.replica.refuses = Status.REFUSED_FULL
    assert not owned.log()
    assert owned.prune()
    assert not Owned(Limits(conflict_log_bytes=100)).log()


def test_state_response_goes_only_to_the_requester() -> None:
    owned = Owned()
    request = StateRequest(5, KEY, 1, b"")
    out = owned.owner.turn(BackgroundRequests(3, [request])).out
    assert list(out.held_peers) == [3]


def test_a_replica_refuses_to_prune_the_siblings_of_a_version_from_update():
    owned = Owned()
    merge_into(owned.owner, record(version("d1", write_id=mergeable_id(bytes(16)))))
    owned.fence = owned.fence._replace(digest=digest(owned.state().record))
    assert not owned.log()
    assert not owned.prune()
