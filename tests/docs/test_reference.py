"""The generator of docs/reference. `dev.py test` checks that the pages are up to date."""

from __future__ import annotations

import argparse
import dataclasses
import re
from collections import Counter

import pytest

import kvclient
from docs import generate
from kvnode.cli.commands import COMMANDS, all_parsers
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


def sections(blocks):
    """Return the text below each heading of a page."""
    parts = re.split(r"^#+ (.*)$", "\n".join(blocks), flags=re.MULTILINE)[1:]
    return dict(zip(parts[::2], parts[1::2], strict=True))


def test_a_method_describes_only_what_differs_from_the_common_meaning():
    page = sections(generate.python_page())
    timeout = "Seconds for the whole call, including retries. Defaults to the client's timeout."
    assert [title for title, text in page.items() if timeout in text] == [
        "Common arguments and errors"
    ]
    assert "`timeout`:" not in page["RemoteHash.put"]
    assert "**Args:** `timeout` (per page)" in page["Keyspace.keys"]
    assert "**Raises:** `Uncertain`, `KVError`" in page["RemoteHash.put"]
    assert "`Uncertain`: The decrement may have been applied." in page["Keyspace.decr"]


def test_no_description_of_an_argument_or_an_error_is_repeated_for_many_methods():
    entries = re.findall(r"^- `[*\w]+`: (?!As for ).{50,}", "\n".join(generate.python_page()), re.M)
    assert [entry for entry, count in Counter(entries).items() if count > 3] == []


def test_every_reference_to_another_method_leads_to_the_description():
    page = sections(generate.python_page())
    references = re.findall(r"((?:`\w+`(?:, )?)+): As for \[`(.+?)`\]", "".join(page.values()))
    assert references
    for names, source in references:
        for name in names.split(", "):
            assert re.search(rf"{name}: (?!As for \[)", page[source]), (name, source)


def test_a_command_names_every_option_that_its_help_has_and_no_other():
    page, parsers = sections(generate.cli_page()), all_parsers()
    connection = ", ".join(f"`{flag}`" for flag in generate.CONNECTION_OPTIONS)
    for name in COMMANDS:
        text = page[f"kvnode {name}"].replace("the connection options", connection)
        lists = re.findall(r"^(?:\| `.*?`|As for .*|\[Common options.*)", text, re.MULTILINE)
        actions = generate.shown_actions(parsers[name])
        flags = [each.option_strings[0] for each in actions if each.option_strings]
        assert sorted(re.findall(r"`(-[\w-]+)", "".join(lists))) == sorted(flags), name


def test_a_common_option_is_described_once_and_keeps_the_default_of_each_command():
    page = sections(generate.cli_page())
    assert [title for title, text in page.items() if "`--certs DIR`" in text] == ["Common options"]
    assert "`--timeout` (default: 5.0)" in page["kvnode get"]
    assert "(default: each)" in page["kvnode backup"]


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
