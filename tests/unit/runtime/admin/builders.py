"""Calls the convergence handlers of a node, and gives it hints to report."""

from __future__ import annotations

import asyncio
from typing import Any

from kvnode.core.base.batch import WriteBatch
from kvnode.core.node import Node
from kvnode.core.replica.hints import hint_key
from kvnode.runtime.admin.convergence import ConvergenceCalls
from tests.support.fakes.grpc_context import FakeContext
from tests.unit.core.builders import KEY, WALL_MS, record, version

STATE = record(version("a1"))


def ask(requested: ConvergenceCalls, method: str, request: Any, answer: Any) -> Any:
    return answer.FromString(
        asyncio.run(_call(requested, method, request.SerializeToString()))  # as gRPC would
    )


async def _call(requested: ConvergenceCalls, method: str, data: bytes) -> bytes:
    ended: Any = FakeContext()
    return await requested.unary()[method](data, ended)


def keep(served: Node, owner: int, *, at_ms: int = WALL_MS) -> None:
    """Store one hint for a replica."""
    hints = served.hints
    hints.begin({hint_key(owner, KEY): None}, frozenset(), WriteBatch(), at_ms)
    hints.keep(owner, KEY, STATE, w=2)
