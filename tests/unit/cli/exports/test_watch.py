"""How `kvnode watch` reads its cursor file."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from kvclient import ChangePage
from kvclient._calls.feed_pages import cursor_bytes
from kvnode.cli.errors import UsageError
from kvnode.cli.exports import watch


def test_an_empty_file_means_no_cursor_and_a_malformed_one_is_named(tmp_path, monkeypatch):
    def pages(_prefix, *, cursor, **_):
        if cursor is not None:
            cursor_bytes(cursor)
        yield ChangePage([], "next", caught_up=True, in_snapshot=False)

    monkeypatch.setattr(watch, "opened", lambda _: nullcontext(SimpleNamespace(watch=pages)))
    monkeypatch.setattr(watch.interrupts, "set_outcome", lambda _: None)
    file = tmp_path / "position"
    arguments = SimpleNamespace(
        cursor_file=file, prefix=b"", snapshot=False, shard=(0, 1), timeout=1, until_caught_up=True
    )
    file.touch()
    assert watch.watch(arguments) == 0
    assert file.read_text() == "next\n"
    file.write_text("?")
    with pytest.raises(UsageError, match="position: the cursor is malformed"):
        watch.watch(arguments)
