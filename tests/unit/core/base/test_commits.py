"""Messages are grouped by their commit, and a cut finds the commit that it would divide."""

from __future__ import annotations

from kvnode.core.base.commits import commit_around, has_commit, units
from tests.unit.core.builders import get, put


def test_interleaved_messages_are_grouped_at_the_first_of_their_commit():
    messages = [put(id=i, commit=commit) for i, commit in enumerate((7, 0, 8, 7, 0, 8))]
    assert [[one.id for one in unit] for unit in units(messages)] == [[0, 3], [1], [2, 5], [4]]


def test_messages_of_other_types_belong_to_no_commit():
    assert not has_commit([get(), put()])
    assert has_commit([get(), put(commit=7)])


def test_only_a_cut_between_two_writes_of_one_commit_divides_it():
    messages = [get(), *(put(commit=commit) for commit in (7, 7, 7, 8, 8))]
    assert [commit_around(messages, cut) for cut in range(8)] == [
        (0, 0), (1, 1), (1, 4), (1, 4), (4, 4), (4, 6), (6, 6), (7, 7),
    ]  # fmt: skip
