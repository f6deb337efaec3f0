"""The differential test covers every data command, and tolerates only documented differences."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvnode.runtime.redis.table import COMMANDS
from tests.differential.differences import DIFFERENCES
from tests.differential.generator import TEMPLATES, data_commands

PAGE = Path(__file__).resolve().parents[2] / "docs/reference/redis.md"


def test_every_served_data_command_has_a_template():
    assert "GET" in data_commands()
    assert [name for name in data_commands() if name not in TEMPLATES] == []


@pytest.mark.parametrize(
    "difference", DIFFERENCES, ids=lambda each: f"{each.command} {each.quotation}"
)
def test_a_tolerated_difference_is_on_the_compatibility_page(difference):
    if difference.command:
        text = COMMANDS[difference.command.encode()].differences
    else:
        text = PAGE.read_text("utf-8").partition("## Served commands")[0]
    assert difference.quotation in text
