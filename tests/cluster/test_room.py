"""Row 39: a disk that is filled and emptied has as much room each time, and nobody has to help."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

import kvclient
from tests.support.disks import on_small_disks, used_mib
from tests.support.nodes import Nodes, until

pytestmark = pytest.mark.slow

Cluster = Callable[..., Nodes]

_DISK_MIB = 64
_ROUNDS = 3
_VALUE = random.Random(1).randbytes(800_000)  # so that it takes what it is long
_SETTINGS = """
[limits]
max_skew_ms = 1000
exchange_interval_ms = 500
"""


def fill(client: kvclient.Client, number: int) -> list[str]:
    """Put values until there is no room for more; return the keys. One owner may hold the last."""
    keys: list[str] = []
    with pytest.raises((kvclient.StorageFull, kvclient.Uncertain), match="no space"):
        while True:
            keys.append(f"round {number} key {len(keys)}")
            client.put(keys[-1], _VALUE)
    return keys


@pytest.mark.root
def test_a_disk_that_is_emptied_has_as_much_room_as_before(cluster: Cluster) -> None:
    nodes = cluster(3, start=False, settings=_SETTINGS)
    with on_small_disks(nodes, _DISK_MIB):
        nodes.start()
        nodes.wait_linked()
        fitted = []
        with nodes.client() as client:
            for number in range(_ROUNDS):
                keys = fill(client, number)
                fitted.append(len(keys))
                for key in keys:
                    client.delete(key)
                # Nothing is written from here on.
                until(lambda: is_empty(nodes), within_s=60, what="giving back the room")
        assert min(fitted) > 0.8 * max(fitted), fitted


def is_empty(nodes: Nodes) -> bool:
    return all(used_mib(nodes.node(name).folder) < _DISK_MIB / 8 for name in nodes.ids)
