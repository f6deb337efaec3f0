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

    def delete_range(self, *bounds: bytes | None, **_: Any) -> int:
        self.asked.append(("delete", *bounds))
        return 1_200


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> Ranged:
    made = Ranged()
    monkeypatch.setattr(kvclient, "Client", made)
    monkeypatch.setattr("kvnode.cli.cluster.target.any_reachable", lambda *_, **__: True)
    return made


def test_each_key_is_a_line_with_its_value(run: Run, fake: Ranged) -> None:
    assert run("range", "room:7", *SEEDS) == (0, "a\t1\\x0a\n\\xff\t2\n", "")
    how = {"reverse": False, "limit": None, "r": None, "timeout": 30.0}
    assert fake.asked[1:4] == [("default",), ("in", b"room:7"), (None, None, how)]


def test_bounds_and_direction_reach_the_client(run: Run, fake: Ranged) -> None:
    run("range", "room:7", "2026-12", "2027", "--reverse", "--limit", "5", *SEEDS)
    how = {"reverse": True, "limit": 5, "r": None, "timeout": 30.0}
    assert fake.asked[3] == (b"2026-12", b"2027", how)


def test_range_delete_prints_the_number_of_deleted_keys(run: Run, fake: Ranged) -> None:
    assert run("range", "room:7", "a", "--delete", *SEEDS) == (0, "deleted 1,200 keys\n", "")
    assert fake.asked[3] == ("delete", b"a", None)
