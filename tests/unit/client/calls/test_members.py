"""How the containers group their members, convert slices and page through sorted sets."""

import math
from itertools import product

import pytest

from kvclient._calls import score_pages
from kvclient._calls.members import (
    GROUP_BYTES,
    GROUP_MEMBERS,
    REMOVED_MEMBERS,
    WRITE_MEMBERS,
    groups_of,
    inclusive,
    removals_of,
    writes_of,
)
from kvclient._calls.score_pages import ScorePages
from kvclient.errors import InvalidRequest


def sizes(members):
    return [len(group) for group in groups_of(members, lambda member: (member,))]


def test_a_group_ends_at_its_number_of_members_or_at_its_size():
    assert sizes([b"m"] * GROUP_MEMBERS) == [GROUP_MEMBERS]
    assert sizes([b"m"] * (GROUP_MEMBERS + 1)) == [GROUP_MEMBERS, 1]
    assert sizes([bytes(GROUP_BYTES // 2)] * 3) == [2, 1]
    assert sizes([]) == []
    with pytest.raises(TypeError, match="iterable of members"):
        sizes("text")


def test_an_iterator_is_read_one_group_at_a_time():
    members = iter([b"m"] * (GROUP_MEMBERS + 3))
    next(groups_of(members, lambda member: (member,)))
    assert len(list(members)) == 3


def test_slices_select_the_same_items_as_in_python():
    items, bounds = list(range(4)), [None, -(10**30), *range(-6, 7), 10**30]
    for start, stop in product(bounds, bounds):
        if start is not None and stop == -1:
            with pytest.raises(InvalidRequest):
                inclusive(start, stop)
            continue
        first, last = (each + len(items) if each < 0 else each for each in inclusive(start, stop))
        assert [each for each in items if first <= each <= last] == items[start:stop]


@pytest.mark.parametrize("reverse", [False, True])
def test_a_member_that_keeps_its_score_is_returned_once_whatever_else_changes(
    reverse, rng, monkeypatch
):
    monkeypatch.setattr(score_pages, "PAGE_MEMBERS", 3)
    for _ in range(300):
        choices = rng.choice([[0.0], [-math.inf, 0.0, 1.5, math.inf], list(map(float, range(30)))])
        scores = {b"%02d" % number: rng.choice(choices) for number in range(rng.randrange(40))}
        stable, returned = set(scores), []
        pages = ScorePages(b"-inf", b"inf", reverse=reverse)
        for _ in range(200):
            count = rng.choice([1, pages.count])
            _, begin, *_, offset, limit, _ = pages.command(count)
            ordered = sorted(((score, name) for name, score in scores.items()), reverse=reverse)
            rest = [
                x for x in ordered if (x[0] <= float(begin) if reverse else x[0] >= float(begin))
            ]
            page = [[name, score] for score, name in rest[offset : offset + limit]]
            returned += pages.take(page, count)
            if pages.is_complete:
                break
            for name in (b"%02d" % rng.randrange(60) for _ in range(rng.randrange(3))):
                stable.discard(name)
                if scores.pop(name, None) is None:
                    scores[name] = rng.choice(choices)
        assert pages.is_complete
        entries = [(score, name) for name, score in returned]
        assert entries == sorted(set(entries), reverse=reverse)
        assert sorted(name for name, _ in returned if name in stable) == sorted(stable)


def test_an_update_from_a_collection_is_one_command_up_to_a_limit():
    def written(members):
        return [len(group) for group in writes_of(members, lambda member: (member,))]

    assert written([b"m"] * WRITE_MEMBERS) == [WRITE_MEMBERS]
    assert written([b"m"] * (WRITE_MEMBERS + 1)) == [WRITE_MEMBERS, 1]
    assert written(iter([b"m"] * (GROUP_MEMBERS + 1))) == [GROUP_MEMBERS, 1]


def test_a_bulk_removal_is_divided_into_commands_that_block_their_key_only_briefly():
    assert [*map(len, removals_of(["m"] * (REMOVED_MEMBERS + 1)))] == [REMOVED_MEMBERS, 1]
