"""Counting the Python calls per operation."""

import re
from collections import Counter

import pytest

from bench import calls

pytestmark = pytest.mark.slow


def test_typical_ignores_rounds_with_unusually_many_or_few_calls():
    usual = Counter({("n1", "a:f"): 20, ("client", "b:g"): 10})
    delayed = usual + Counter({("n1", "a:timer"): 500})
    batched = Counter({("n1", "a:f"): 5})
    rounds = [delayed, usual, batched, delayed]
    assert calls.typical(rounds, 10) == {("n1", "a:f"): 2, ("client", "b:g"): 1}


@pytest.mark.long
def test_calls_are_counted_in_the_client_and_in_all_threads_of_every_node(capsys):
    assert calls.main(["--rounds", "1", "--by", "file"]) == 0
    printed = capsys.readouterr().out
    head, *rows = (line.split() for line in printed.splitlines()[-1 - len(calls.OPERATIONS) :])
    assert head == ["total", "client", "n1", "n2", "n3"]
    assert [row[0] for row in rows] == list(calls.OPERATIONS)
    assert "0" not in rows[0]
    assert re.search(r" kvnode\.storage\.committer$", printed, re.MULTILINE)
    assert " bench." not in printed
