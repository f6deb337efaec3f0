"""The differential test covers every data command, and tolerates only documented differences."""

from __future__ import annotations

from itertools import islice
from pathlib import Path

import pytest

from kvnode.redis.execution.table import COMMANDS, NO_KEYS, all_commands
from tests.differential.concurrent.rounds import Form, Rounds
from tests.differential.differences import DIFFERENCES
from tests.differential.generator import TEMPLATES, data_commands

pytestmark = pytest.mark.slow

PAGE = Path(__file__).resolve().parents[2] / "docs/reference/redis.md"


def test_every_served_data_command_has_a_template():
    assert "GET" in data_commands()
    assert [name for name in data_commands() if name not in TEMPLATES] == []


@pytest.mark.parametrize("subject", sorted({each.subject for each in DIFFERENCES}))
def test_a_tolerated_difference_is_on_the_compatibility_page(subject):
    if command := COMMANDS.get(subject.encode()):
        assert command.differences
    else:
        assert f"\n| {subject} | " in PAGE.read_text("utf-8").partition("## Served commands")[0]


def test_one_pass_of_concurrent_rounds_sends_every_command_that_has_keys(rng):
    rounds = islice(Rounds(rng), len(Rounds.SUBJECTS))
    groups = [group for each in rounds for program in each.programs for group in program]
    assert {group.form for group in groups} == set(Form)
    sent = {b"WATCH", *(command[0] for group in groups for command in group.commands)}
    assert {
        each.name.encode().split()[0] for each in all_commands() if each.keys != NO_KEYS
    } <= sent
