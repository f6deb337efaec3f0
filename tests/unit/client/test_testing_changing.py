"""Tests of scheduled topology changes, on a fake cluster that records the requests."""

from __future__ import annotations

import asyncio
import socket
from types import SimpleNamespace
from typing import Any

import pytest

from kvclient._api.async_client import AsyncClient
from kvclient.testing import changing
from kvclient.testing.changing import Changer
from kvclient.testing.files import KitError
from kvclient.testing.nemesis import Event
from kvclient.testing.schedule import Fault


class Changeable:
    """A fake cluster on which each change takes some time."""

    def __init__(self) -> None:
        self.asked: list[str] = []
        self.is_broken = False

    async def async_change(self, wanted: str) -> None:
        if self.is_broken:
            raise KitError("it cannot be")
        await asyncio.sleep(0.01)
        self.asked.append(wanted)

    def async_client(self, **options: Any) -> AsyncClient:
        raise AssertionError("nobody asked for a keyspace")


def change(kind: str, *nodes: str, at: float = 0.0, lasts: float = 0.01) -> Fault:
    return Fault(at_s=at, kind=kind, nodes=nodes, for_s=lasts)


def carried_out(cluster: Changeable, *changes: Fault, is_short: bool = False) -> list[str]:
    """Run the changes and return their events. With `is_short`, the load ends at once."""
    reported: list[str] = []

    async def act() -> None:
        def note(event: Event) -> None:
            reported.append(f"{event.fault} {event.what}")
            if is_short:
                changer.finish()

        changer = Changer(cluster, changes, note)
        await changer.run()

    asyncio.run(act())
    return reported


@pytest.mark.parametrize(
    ("one", "requested"),
    [
        (change("add", "n6"), ["add n6", "remove n6"]),
        (change("remove", "n2"), ["remove n2", "add n2"]),
        (change("replace", "n2", "n6"), ["replace n2 n6", "replace n6 n2"]),
        (change("weigh", "n2"), ["set n2 --weight 2", "set n2 --weight 1"]),
    ],
)
def test_a_change_is_made_and_undone(one: Fault, requested: list[str]) -> None:
    cluster = Changeable()
    assert carried_out(cluster, one) == [f"{one} begun", f"{one} ended"]
    assert cluster.asked == requested


def test_changes_to_the_same_node_run_one_after_the_other() -> None:
    cluster = Changeable()
    carried_out(cluster, change("remove", "n2", lasts=0.05), change("weigh", "n2", at=0.005))
    assert cluster.asked == ["remove n2", "add n2", "set n2 --weight 2", "set n2 --weight 1"]


def test_finish_undoes_started_changes_and_skips_the_rest() -> None:
    cluster = Changeable()
    first, later = change("add", "n6", lasts=600), change("remove", "n2", at=600)
    assert carried_out(cluster, first, later, is_short=True) == ["add n6 begun", "add n6 ended"]
    assert cluster.asked == ["add n6", "remove n6"]


def test_failed_change_ends_the_run() -> None:
    cluster = Changeable()
    cluster.is_broken = True
    with pytest.raises(ExceptionGroup) as caught:
        carried_out(cluster, change("add", "n6"))
    assert caught.group_contains(KitError, match="cannot be")


def test_change_is_retried_on_unresponsive_nodes_until_its_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(changing, "_ANSWER_S", 0.05)
    monkeypatch.setattr(changing, "_POLL_S", 0.01)
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        files = SimpleNamespace(id="n1", address=f"127.0.0.1:{deaf.getsockname()[1]}")
        nodes: Any = {"n1": SimpleNamespace(pid=1, files=files)}
        with pytest.raises(KitError, match="did not finish within"):
            asyncio.run(changing.change(nodes, lambda _: None, "set n1 --weight 2", 0.5))
