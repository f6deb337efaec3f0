"""Builders for the tests of the CLI, and the types of its fixtures."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable

from kvproto import kv_pb2

Run = Callable[..., "tuple[int, str, str]"]

OnTerminal = Callable[[], Callable[[], str]]


STAMP = 1_700_000_000_000 << 16


def topology(*addresses: str) -> kv_pb2.Topology:
    members = [
        kv_pb2.Member(id=f"n{i}", number=i, address=address)
        for i, address in enumerate(addresses, 1)
    ]
    return kv_pb2.Topology(
        name="far", epoch=2, partitions=2, members=members, walk_length=1, walk=[1, 2],
        keyspaces=[kv_pb2.Keyspace(name="default", n=1)],
    )  # fmt: skip


def environment(**more: str) -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), **more}
