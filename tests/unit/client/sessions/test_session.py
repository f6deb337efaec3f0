"""Tests of sessions: contexts, watermarks and tokens."""

from __future__ import annotations

import base64
import zlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvclient._base.key_names import Entry
from kvclient._sessions.session import Session, pack_pairs, pairs_of
from kvclient.bounds import Bounds
from kvclient.errors import InvalidRequest
from kvproto.formats.token import partition_of, token
from tests.support.fakes.cluster import context_of

CLUSTER = b"c" * 16


def session_of(**bounds: int) -> Session:
    session = Session(bounds=Bounds(**bounds))
    session.bind(CLUSTER, 4)
    return session


def remember(session: Session, key: bytes, context: bytes, *, partition: int = 0) -> None:
    sent, _ = session.recall("default", key, partition)
    session.remember("default", key, partition, context=context, sent=sent)


def test_latest_context_of_a_key_is_recalled() -> None:
    session = session_of()
    remember(session, b"k", context_of((1, 1)))
    remember(session, b"k", context_of((1, 2)))
    assert session.recall("default", b"k", 0) == (context_of((1, 2)), b"")
    assert session.recall("other", b"k", 0) == (b"", b"")


def test_empty_context_does_not_replace_a_known_one() -> None:
    session = session_of()
    remember(session, b"k", context_of((1, 1)))
    remember(session, b"k", b"")
    assert session.recall("default", b"k", 0)[0] == context_of((1, 1))


def test_late_older_response_changes_nothing() -> None:
    session = session_of()
    remember(session, b"k", context_of((1, 5), (2, 2)))
    session.remember("default", b"k", 0, context=context_of((1, 3)), sent=b"")
    assert session.recall("default", b"k", 0) == (context_of((1, 5), (2, 2)), b"")


def test_recall_covers_both_of_two_concurrent_responses() -> None:
    session = session_of()
    remember(session, b"k", context_of((1, 5)))
    session.remember("default", b"k", 0, context=context_of((2, 7)), sent=b"")
    context, extra_pairs = session.recall("default", b"k", 0)
    assert context == context_of((2, 7))
    assert extra_pairs == pack_pairs([(1, 5)])


def test_single_dot_does_not_cover_lower_counters() -> None:
    # The response to a put with an old explicit context covers only that context and the put.
    session = session_of()
    remember(session, b"k", context_of((1, 7)))
    session.remember(
        "default", b"k", 0, context=context_of((1, 1), (1, 10), dots=1), sent=context_of((1, 1))
    )
    context, extra_pairs = session.recall("default", b"k", 0)
    assert context == context_of((1, 1), (1, 10), dots=1)
    assert extra_pairs == pack_pairs([(1, 7)])


def test_dot_in_both_responses_needs_no_extra_pair() -> None:
    session = session_of()
    remember(session, b"k", context_of((1, 1), (2, 9), dots=1))
    session.remember("default", b"k", 0, context=context_of((1, 2), (2, 9), dots=1), sent=b"")
    assert session.recall("default", b"k", 0) == (context_of((1, 2), (2, 9), dots=1), b"")


def test_context_with_single_dots_is_kept_when_responses_are_concurrent() -> None:
    # As extra pairs, the dots would require all lower counters, which may never have existed.
    session = session_of()
    remember(session, b"k", context_of((1, 1), (1, 10), dots=1))
    session.remember("default", b"k", 0, context=context_of((1, 1), (2, 5)), sent=b"")
    context, extra_pairs = session.recall("default", b"k", 0)
    assert context == context_of((1, 1), (1, 10), dots=1)
    assert extra_pairs == pack_pairs([(2, 5)])


def test_extra_pairs_beyond_the_limit_are_counted_as_forgotten() -> None:
    session = session_of(session_partition_pairs=1)
    remember(session, b"k", context_of((1, 5), (2, 5)))
    session.remember("default", b"k", 0, context=context_of((3, 7)), sent=b"")
    assert session.forgotten == 1


def test_response_that_covers_the_extra_pairs_clears_them() -> None:
    session = session_of()
    remember(session, b"k", context_of((1, 5)))
    session.remember("default", b"k", 0, context=context_of((2, 7)), sent=b"")
    remember(session, b"k", context_of((1, 5), (2, 8)))
    assert session.recall("default", b"k", 0) == (context_of((1, 5), (2, 8)), b"")


def test_evicted_context_moves_into_its_partitions_watermark() -> None:
    session = session_of(session_keys=1)
    remember(session, b"a", context_of((1, 5)), partition=3)
    remember(session, b"b", context_of((1, 9)), partition=3)
    assert session.recall("default", b"a", 3) == (b"", pack_pairs([(1, 5)]))
    assert session.recall("default", b"x", 4) == (b"", b"")
    assert session.recall("default", b"b", 3) == (context_of((1, 9)), b"")


def test_least_recently_used_key_is_evicted() -> None:
    session = session_of(session_keys=2)
    for key in (b"a", b"b", b"a", b"c"):
        remember(session, key, context_of((1, 1)))
    assert session.recall("default", b"a", 0)[0]
    assert not session.recall("default", b"b", 0)[0]


def test_full_watermark_drops_and_counts_the_least_recently_updated_actor() -> None:
    session = session_of(session_keys=1, session_partition_pairs=2)
    for actor, counter in ((1, 1), (2, 1), (1, 2), (3, 1)):
        remember(session, b"k%d" % actor, context_of((actor, counter)))
    remember(session, b"last", context_of((9, 1)))
    assert session.recall("default", b"new", 0)[1] == pack_pairs([(1, 2), (3, 1)])
    assert session.forgotten == 1


def test_full_watermark_drops_the_oldest_actors_of_a_key_first() -> None:
    session = session_of(session_keys=1, session_partition_pairs=2)
    # the latest writer is first
    remember(session, b"k", context_of((4, 1), (1, 9), (2, 9), (3, 9)))
    remember(session, b"last", context_of((9, 1)))
    assert session.recall("default", b"new", 0)[1] == pack_pairs([(3, 9), (4, 1)])
    assert session.forgotten == 2


def test_the_watermarks_of_all_partitions_are_bounded_together() -> None:
    session = session_of(session_keys=1, session_pairs=3)
    for partition in range(10):
        remember(session, b"k%d" % partition, context_of((1, 1)), partition=partition)
    marks = [p for p in range(10) if session.recall("default", b"new", p)[1]]
    assert len(marks) == 3
    assert session.forgotten == 6


def test_context_of_an_unknown_format_is_recalled_unchanged() -> None:
    session = session_of(session_keys=1)
    remember(session, b"a", b"\x02odd")
    remember(session, b"a", b"\x02odder")
    assert session.recall("default", b"a", 0)[0] == b"\x02odder"
    remember(session, b"b", context_of((1, 1)))
    assert session.forgotten == 1


def test_resumed_session_recalls_the_same_contexts() -> None:
    session = session_of(session_keys=2)
    for number in range(5):
        key = b"k%d" % number
        remember(session, key, context_of((number, 3)))
    session.remember("default", b"k4", 0, context=context_of((77, 1)), sent=b"")
    resumed = Session(session.export(), bounds=Bounds(session_keys=2))
    resumed.bind(CLUSTER, 4)
    for number in range(6):
        key = b"k%d" % number
        assert resumed.recall("default", key, 0) == session.recall("default", key, 0)
    assert resumed.export() == session.export()


def test_collection_keys_are_exported_in_token_format_2() -> None:
    session = session_of()
    remember(session, b"k", context_of((1, 3)))
    plain = session.export()
    entry = Entry(b"room", b"k")
    partition = partition_of(token("default", b"room"), 4)
    session.remember("default", entry, partition, context=context_of((2, 7)), sent=b"")
    resumed = Session(session.export(), bounds=Bounds(session_keys=1))
    resumed.bind(CLUSTER, 4)
    assert resumed.recall("default", entry, partition) == (context_of((2, 7)), b"")
    with_one, without = (
        zlib.decompress(base64.urlsafe_b64decode(each)) for each in (session.export(), plain)
    )
    assert (with_one[0], without[0]) == (2, 1)


def test_resumed_watermark_keeps_its_order() -> None:
    bounds = {"session_keys": 1, "session_partition_pairs": 2}
    session = session_of(**bounds)
    for key, actor in ((b"a", 5), (b"b", 3), (b"last", 9)):
        remember(session, key, context_of((actor, 1)))
    resumed = Session(session.export(), bounds=Bounds(**bounds))
    assert resumed.export() == session.export()
    assert resumed.recall("default", b"x", 0)[1] == pack_pairs([(5, 1), (3, 1)])


def test_export_evicts_keys_to_fit_the_token_size_limit() -> None:
    session = session_of(session_token_bytes=600)
    for number in range(20):
        remember(session, b"k%d" % number, context_of((1, number + 1)))
    resumed = Session(session.export(), bounds=Bounds(session_token_bytes=600))
    assert resumed.recall("default", b"k19", 0) == (context_of((1, 20)), b"")
    context, watermark = resumed.recall("default", b"k0", 0)
    assert not context
    assert watermark == session.recall("default", b"k0", 0)[1] != b""
    assert resumed.forgotten == session.forgotten == 0


def test_a_token_of_another_cluster_is_refused() -> None:
    token = session_of().export()
    resumed = Session(token)
    with pytest.raises(InvalidRequest, match="another cluster"):
        resumed.bind(b"d" * 16, 4)


@pytest.mark.parametrize(
    "token",
    [
        "",
        "nonsense",
        "é",
        base64.urlsafe_b64encode(b"not compressed").decode(),
        base64.urlsafe_b64encode(zlib.compress(b"\x09" + b"\0" * 40)).decode(),
        base64.urlsafe_b64encode(zlib.compress(b"")).decode(),
    ],
)
def test_a_damaged_token_is_an_invalid_request(token: str) -> None:
    with pytest.raises(InvalidRequest, match="session token is damaged"):
        Session(token)


def test_token_that_decompresses_beyond_the_limit_is_refused() -> None:
    bomb = base64.urlsafe_b64encode(zlib.compress(b"\0" * 10**7)).decode()
    with pytest.raises(InvalidRequest):
        Session(bomb, bounds=Bounds(session_token_bytes=1000))


@given(st.integers(0, 400), st.integers(1, 255))
def test_a_token_damaged_anywhere_resumes_or_is_refused(at: int, change: int) -> None:
    session = session_of()
    for number in range(9):
        remember(session, b"k%d" % number, context_of((number, number + 1)))
    raw = bytearray(zlib.decompress(base64.urlsafe_b64decode(session.export())))
    raw[at % len(raw)] ^= change
    token = base64.urlsafe_b64encode(zlib.compress(bytes(raw))).decode()
    try:
        Session(token).export()
    except InvalidRequest as error:
        assert "session token" in str(error)  # noqa: PT017 -- either end is right


PAIRS = st.dictionaries(st.integers(1, 4), st.integers(1, 9), min_size=1)


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from([b"a", b"b", b"c"]), PAIRS), max_size=30))
def test_recall_covers_every_remembered_context(
    answers: list[tuple[bytes, dict[int, int]]],
) -> None:
    session = session_of(session_keys=2)
    seen: dict[bytes, dict[int, int]] = {}
    for key, pairs in answers:
        session.remember("default", key, 0, context=context_of(*pairs.items()), sent=b"")
        for actor, counter in pairs.items():
            mine = seen.setdefault(key, {})
            mine[actor] = max(counter, mine.get(actor, 0))
    for key, expected in seen.items():
        context, extra = session.recall("default", key, 0)
        sent = pairs_of(context) or {} if context else {}
        extra_pairs = pairs_of(b"\x01\x00\x00" + extra + b"M" * 16) or {}
        covered = {actor: max(sent.get(actor, 0), extra_pairs.get(actor, 0)) for actor in expected}
        assert all(covered[actor] >= counter for actor, counter in expected.items())


def test_key_verified_as_absent_skips_the_watermark_until_it_is_evicted() -> None:
    session = Session(bounds=Bounds(session_keys=1))
    session.remember("default", b"old", 0, context=context_of((7, 5)), sent=b"")
    session.remember("default", b"k", 0, context=context_of((7, 9)), sent=b"")  # old is evicted
    unmet = session.recall("default", b"old", 0)
    assert not session.renounce("default", b"old", 0, unmet=unmet, found=b"")
    assert session.recall("default", b"old", 0) == (b"", b"")
    assert Session(session.export()).recall("default", b"old", 0) == (b"", b"")
    session.remember("default", b"other", 0, context=context_of((7, 2)), sent=b"")
    assert session.recall("default", b"old", 0) == (b"", pack_pairs([(7, 9)]))
    assert (session.lost, session.forgotten) == (0, 0)


def test_renounce_counts_a_loss_only_if_the_keys_context_is_not_covered() -> None:
    session = Session()
    for at, (seen, found) in enumerate((((7, 5), (7, 5)), ((7, 5), (7, 4)), ((7, 5), (8, 9)))):
        key = b"k%d" % at
        session.remember("default", key, 0, context=context_of(seen), sent=b"")
        unmet = session.recall("default", key, 0)
        is_lost = session.renounce("default", key, 0, unmet=unmet, found=context_of(found))
        assert is_lost == (found != seen)
    assert session.lost == 2
