"""`kvnode range`, with a fake collection."""

from __future__ import annotations

from typing import Any

import pytest

import kvclient
from tests.support.fakes.client import SEEDS, FakeClient
from tests.unit.cli.builders import Run


class Ranged(FakeClient):
    """A fake collection with two entries."""

    def range(self, *bounds: bytes | None, **how: Any) -> list[tuple[bytes, bytes]]:
        self.asked.append((*bounds, how))
        return [(b"a", b"1\n"), (b"\xff", b"2")]

    def delete_range(self, *bounds: bytes | None, prefix: bytes, **_: Any) -> int:
        self.asked.append(("delete", *bounds, prefix))
        return 1_200


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> Ranged:
    made = Ranged()
    monkeypatch.setattr(kvclient, "Client", made)
    monkeypatch.setattr("kvnode.cli.cluster.target.any_reachable", lambda *_, **__: True)
    return made


def test_each_key_is_a_line_with_its_value(run: Run, fake: Ranged) -> None:
    assert run("range", "room:7", *SEEDS) == (0, "a\t1\\x0a\n\\xff\t2\n", "")
    how = {"prefix": b"", "reverse": False, "limit": None, "r": None, "timeout": 30.0}
    assert fake.asked[1:4] == [("default",), ("in", b"room:7"), (None, None, how)]


def test_bounds_and_direction_reach_the_client(run: Run, fake: Ranged) -> None:
    run("range", "room:7", "2026-12", "2027", "--reverse", "--limit", "5", *SEEDS)
    how = {"prefix": b"", "reverse": True, "limit": 5, "r": None, "timeout": 30.0}
    assert fake.asked[3] == (b"2026-12", b"2027", how)


@pytest.mark.parametrize(
    ("words", "selected"),
    [
        (["a", "--to-end"], (b"a", None, b"")),
        (["a", "b"], (b"a", b"b", b"")),
        (["--prefix", "ada:"], (None, None, b"ada:")),
        ([], (None, None, b"")),
    ],
)
def test_range_delete_prints_the_number_of_deleted_keys(run, fake, words, selected):
    assert run("range", "room:7", *words, "--delete", *SEEDS) == (0, "deleted 1,200 keys\n", "")
    assert fake.asked[3] == ("delete", *selected)


@pytest.mark.parametrize("words", [["ada:"], ["ada:", "--limit", "5"], ["a", "b", "--to-end"]])
def test_range_delete_does_not_guess_what_a_single_key_selects(run, fake, words):
    assert run("range", "room:7", *words, "--delete", *SEEDS)[0] == 2
    assert not fake.asked
