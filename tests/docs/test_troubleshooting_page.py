"""Every message that docs/operate/troubleshooting.md quotes exists in the source."""

from __future__ import annotations

import ast
import re

import pytest

from tests.docs.messages import ROOT, source_texts, texts


def quoted_messages(page: str) -> list[str]:
    """Return the code spans in the first column of the tables under "By message"."""
    section = page.partition("\n## By message\n")[2].partition("\n## ")[0]
    cells = re.findall(r"^\| (`.*?) \| ", section, re.MULTILINE)
    return [message for cell in cells for message in re.findall("`(.+?)`", cell)]


def missing(messages: list[str], source: list[str]) -> list[str]:
    """Return the messages that no string contains. An ellipsis matches an f-string's field."""
    everything = "\n".join(source)
    return [message for message in messages if message.replace("…", "{}") not in everything]


def test_a_reworded_message_is_reported():
    source = [*texts(ast.parse('"docstring only"\nerror(f"{node} is down")'))]
    assert missing(["… is down", "… is gone", "docstring only"], source) == [
        "… is gone",
        "docstring only",
    ]


@pytest.mark.slow
def test_every_quoted_message_exists_in_the_source():
    messages = quoted_messages((ROOT / "docs/operate/troubleshooting.md").read_text())
    assert len(messages) >= 30
    assert missing(messages, list(source_texts())) == []
