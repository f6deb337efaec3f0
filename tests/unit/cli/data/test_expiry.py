"""`kvnode touch` and `kvnode ttl`, with a fake keyspace."""

from __future__ import annotations

import math
from argparse import Namespace
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

import kvclient
from kvnode.cli.data import expiry

WANTED = Namespace(key=b"session:1", ttl=60.0, r=None, w=2, timeout=5.0)


class Keys:
    """A fake keyspace with at most one value."""

    def __init__(self, left: float | None) -> None:
        self.left = left
        self.touched: list[float | None] = []

    def touch(self, key: bytes, *, ttl: float | None, w: int, timeout: float) -> bool:
        self.touched.append(ttl)
        return self.left is not None

    def ttl(self, key: bytes, *, timeout: float, r: int | None = None) -> float | None:
        return self.left


@pytest.fixture
def keys(monkeypatch: pytest.MonkeyPatch) -> Keys:
    found = Keys(59.8)

    @contextmanager
    def opened(_: object) -> Iterator[Keys]:
        yield found

    monkeypatch.setattr(expiry, "opened", opened)
    monkeypatch.setattr(expiry.single_keys, "touch", lambda _: None)  # The key is in no table.
    return found


def test_touch_and_ttl_print_the_remaining_ttl(
    keys: Keys, capsys: pytest.CaptureFixture[str]
) -> None:
    assert expiry.touch(WANTED) == expiry.ttl(WANTED) == 0
    keys.left = math.inf
    assert expiry.ttl(WANTED) == 0
    assert capsys.readouterr().out == "60\n60\nnever\n"
    assert keys.touched == [60.0]


def test_an_absent_key_is_a_failure(keys: Keys, capsys: pytest.CaptureFixture[str]) -> None:
    keys.left = None
    assert expiry.touch(WANTED) == expiry.ttl(WANTED) == 1
    assert capsys.readouterr().err == "kvnode: key 'session:1' not found\n" * 2


@pytest.mark.parametrize("error", [kvclient.PermissionDenied("denied"), kvclient.Timeout("late")])
def test_touch_succeeds_even_if_the_new_ttl_cannot_be_read(keys, monkeypatch, capsys, error):
    def fail(*_, **__):
        raise error

    monkeypatch.setattr(keys, "ttl", fail)
    assert expiry.touch(WANTED) == 0
    assert capsys.readouterr().out == "60\n"
    assert expiry.touch(Namespace(**{**vars(WANTED), "ttl": None})) == 0
    assert "the TTL was renewed" in capsys.readouterr().err
