"""The generator of docs/reference. `dev.py test` checks that the pages are up to date."""

from __future__ import annotations

import argparse
import dataclasses

import pytest

import kvclient
from docs import generate
from kvnode.cli.commands import COMMANDS
from kvnode.core.settings import Limits

pytestmark = pytest.mark.slow


def test_the_sections_of_a_docstring_become_lists():
    docstring = """Store a <value>.

    Args:
        key: The key,
            as `<bytes>`.
        ttl: Seconds.

    Returns:
        A result: its version.
    """
    assert [*generate.docstring_blocks(docstring)] == [
        r"Store a \<value>.",
        "**Args:**",
        "- `key`: The key, as `<bytes>`.\n- `ttl`: Seconds.",
        "**Returns:** A result: its version.",
    ]


def test_a_pipe_in_a_cell_does_not_split_the_column():
    assert generate.table(["a"], [["`x|y`"]]) == "| a |\n|---|\n| `x\\|y` |"


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"action": "store_true"}, "--flag"),
        ({"choices": ("a", "b")}, "--flag a|b"),
        ({"nargs": "?", "metavar": "X"}, "--flag [X]"),
        ({"nargs": "*", "metavar": ("X", "Y")}, "--flag [X [Y]]"),
    ],
)
def test_an_option_is_shown_with_its_value(options, expected):
    action = argparse.ArgumentParser().add_argument("--flag", **options)
    assert generate.argument_name(action) == expected


def test_every_public_name_command_and_limit_is_in_the_reference():
    pages = [page for name, page in generate.PAGES.items() if name != "metrics.md"]
    text = "\n".join(block for page in pages for block in page()) + "\n"
    names = [
        name for name in kvclient.__all__ if f"# {name}\n" not in text and f"`{name}`" not in text
    ]
    names += [name for name in COMMANDS if f"### kvnode {name}\n" not in text]
    names += [each.name for each in dataclasses.fields(Limits) if f"| `{each.name}` |" not in text]
    assert names == []


def test_the_check_names_missing_and_outdated_pages_and_writes_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(generate, "REFERENCE", tmp_path)
    monkeypatch.setattr(generate, "PAGES", dict.fromkeys(("a.md", "b.md"), generate.errors_page))
    generate.main([])
    generate.main(["--check"])
    (tmp_path / "a.md").write_text("edited")
    (tmp_path / "b.md").unlink()
    with pytest.raises(SystemExit, match=r"a\.md, b\.md; run: python3 dev\.py docs"):
        generate.main(["--check"])
    assert [path.read_text() for path in tmp_path.iterdir()] == ["edited"]
