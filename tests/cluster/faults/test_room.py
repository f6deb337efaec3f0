"""A disk that is repeatedly filled and emptied regains its free space without an operator's
help.
"""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

import kvclient
from tests.support.processes.disks import on_small_disks, used_mib
from tests.support.processes.nodes import Nodes, until
from tests.support.scale import scaled

pytestmark = [pytest.mark.slow, pytest.mark.long]

Cluster = Callable[..., Nodes]

_DISK_MIB = 64
_ROUNDS = scaled(2, soak=3)
_VALUE = random.Random(1).randbytes(800_000)  # Random bytes do not compress.
_SETTINGS = """
[limits]
max_skew_ms = 1000
exchange_interval_ms = 500
"""


def fill(client: kvclient.Client, number: int) -> list[str]:
    """Write until the disk is full, and return the keys. The last may be on only one replica."""
    keys: list[str] = []
    with pytest.raises((kvclient.StorageFull, kvclient.Uncertain), match="no disk space"):
        while True:
            keys.append(f"round {number} key {len(keys)}")
            client.put(keys[-1], _VALUE)
    return keys


@pytest.mark.root
def test_deleting_all_keys_frees_a_full_disk(cluster: Cluster) -> None:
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
                # The space must be freed without any further writes.
                until(lambda: is_empty(nodes), within_s=60, what="giving back the room")
        assert min(fitted) > 0.8 * max(fitted), fitted


def is_empty(nodes: Nodes) -> bool:
    return all(used_mib(nodes.node(name).folder) < _DISK_MIB / 8 for name in nodes.ids)
