"""`kvnode keys`, `count` and `collections`, with a fake client."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import kvclient
from kvnode.cli.data import notes
from tests.support.fakes.client import SEEDS, FakeClient
from tests.unit.cli.builders import OnTerminal, Run

NAMES = [b"a", b"b\n", b"\xff"]


class FakeScan(Iterator[bytes]):
    """A fake scan that can simulate Ctrl-C after a number of keys."""

    def __init__(self, *, ends_after: int) -> None:
        self._left = iter(NAMES)
        self._ends_after = ends_after
        self._returned = 0

    @property
    def cursor(self) -> str:
        return "" if self._returned == len(NAMES) else f"behind{self._returned}"

    def __next__(self) -> bytes:
        if self._returned == self._ends_after:
            raise KeyboardInterrupt
        name = next(self._left)
        self._returned += 1
        return name


class Listed(FakeClient):
    """A fake keyspace that supports scans."""

    ends_after = -1

    def keys(self, **how: Any) -> FakeScan:
        self.asked.append(("keys", how))
        return FakeScan(ends_after=self.ends_after)

    def count(self, *, watch: Callable[[int], object], **how: Any) -> int:
        self.asked.append(("count", how))
        watch(2)
        if self.ends_after == 2:
            raise KeyboardInterrupt
        return 3


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> Listed:
    made = Listed()
    monkeypatch.setattr(kvclient, "Client", made)
    monkeypatch.setattr("kvnode.cli.cluster.target.any_reachable", lambda *_, **__: True)
    return made


def test_each_key_is_a_line_and_bytes_are_escaped(run: Run, fake: Listed) -> None:
    assert run("keys", "user:", *SEEDS, "--keyspace", "carts") == (0, "a\nb\\x0a\n\\xff\n", "")
    how = {"prefix": b"user:", "cursor": None, "r": None, "timeout": 30.0}
    assert fake.asked[1:3] == [("carts",), ("keys", how)]


def test_ls_list_and_scan_are_aliases_of_keys(run: Run, fake: Listed) -> None:
    for word in ("ls", "list", "scan"):
        assert run(word, *SEEDS)[0] == 0


def test_an_interrupted_scan_reports_its_progress_and_cursor(run: Run, fake: Listed) -> None:
    fake.ends_after = 2
    status, out, output = run("keys", *SEEDS, "--in", "room")
    assert (status, out) == (130, "a\nb\\x0a\n")
    assert "interrupted after 2 keys" in output
    assert "--cursor behind2" in output
    assert run("count", *SEEDS)[::2] == (130, "kvnode: interrupted after 2 keys\n")


def test_limit_ends_a_scan_and_prints_a_cursor_if_more_keys_may_exist(
    run: Run, fake: Listed
) -> None:
    assert run("keys", *SEEDS, "--limit", "3") == (0, "a\nb\\x0a\n\\xff\n", "")
    status, out, output = run("keys", *SEEDS, "--limit", "1")
    assert (status, out) == (0, "a\n")
    assert "--cursor behind1" in output


def test_count_prints_only_the_number(run: Run, fake: Listed, on_terminal: OnTerminal) -> None:
    assert run("count", "user:", *SEEDS, "--r", "3") == (0, "3\n", "")
    assert ("count", {"prefix": b"user:", "r": 3, "timeout": 30.0}) in fake.asked


@pytest.mark.parametrize("command", ["keys", "count", "collections"])
@pytest.mark.parametrize("pattern", ["user:*", "user:*:name", "*:a", r"a:\*:*"])
def test_a_pattern_is_refused_as_a_prefix(run, fake, command, pattern):
    assert run(command, pattern, *SEEDS)[:2] == (2, "")
    assert not fake.asked


@pytest.mark.parametrize("words", [["a*b"], ["--prefix", "user:*"], ["--prefix", r"\*:a"]])
def test_a_prefix_can_contain_a_literal_star(run, fake, words):
    assert run("count", *words, *SEEDS)[0] == 0
    assert ("count", {"prefix": words[-1].encode(), "r": None, "timeout": 30.0}) in fake.asked


def test_a_slow_search_for_collections_is_abandoned(run, fake, monkeypatch):
    monkeypatch.setattr(notes, "SEARCH_IF_EMPTY_S", 0.01)
    released = threading.Event()
    fake.count, fake.collections = lambda **_: 0, lambda *_, **__: released.wait() and iter(())
    try:
        status, out, output = run("count", *SEEDS, "--keyspace", "carts")
    finally:
        released.set()
    assert (status, out) == (0, "0\n")
    assert "`kvnode collections --keyspace carts --seeds a:1,b:2`" in output


def test_a_refused_search_for_collections_does_not_fail_the_command(run, fake):
    def refuse(*_, **__):
        raise kvclient.PermissionDenied("no")

    fake.collections = fake.keys = refuse
    assert run("count", *SEEDS) == (0, "3\n", "")
    assert run("delete", "k", *SEEDS) == (0, "deleted on n3, if it existed\n", "")
