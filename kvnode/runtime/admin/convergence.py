"""The GetHints call of `kvnode.v1.Cluster`, and the metrics of hinted handoff.

Both read this node's current state directly, without queuing an event for the core. See
docs/internals/hinted-handoff.md.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from kvnode.core.messages.events import NodeNumber
from kvnode.core.node import Node
from kvnode.core.replica.hints import HintLedger
from kvnode.runtime.clients.validation import Validator, name_node
from kvnode.runtime.grpc_wire import UnaryMethod, parsed
from kvproto import kv_pb2

Context = Any  # grpc.aio.ServicerContext, whose stubs do not allow raw bytes
Metric = tuple[str, str, str, float]
"""One metric: its type ("gauge" or "counter"), name, help text and value."""


class ConvergenceCalls:
    """Reports the hints that a node stores for other nodes."""

    def __init__(self, node: Node, validator: Validator, *, node_id: str) -> None:
        self._node = node
        self._validator = validator
        self._id = node_id

    def unary(self) -> dict[str, UnaryMethod]:
        """Return the handlers by method name."""
        return {"GetHints": self._get_hints}

    # ---- hints ---------------------------------------------------------------------------

    def hints(self) -> kv_pb2.Hints:
        """Return the hint statistics for each target node."""
        node = self._node
        return kv_pb2.Hints(
            node=self._id,
            ledgers=[self._ledger(*entry) for entry in sorted(node.hints.ledgers.items())],
            bytes_max=node.hints.bytes_max,
            under_way=node.handoff.in_flight,
        )

    def _ledger(self, owner: NodeNumber, ledger: HintLedger) -> kv_pb2.HintLedger:
        reasons = {"aged": ledger.aged, "damaged": ledger.damaged}
        dropped = [kv_pb2.HintsDropped(why=w, count=c) for w, c in reasons.items() if c]
        return kv_pb2.HintLedger(
            owner=name_node(self._validator, owner),
            pending=ledger.pending,
            bytes=ledger.bytes,
            oldest_ms=ledger.oldest_ms,
            newest_ms=ledger.newest_ms,
            delivered=ledger.delivered,
            dropped=dropped,
            refused=ledger.refused,
        )

    async def _get_hints(self, data: bytes, context: Context) -> bytes:
        await parsed(kv_pb2.GetHintsRequest, data, context)
        return self.hints().SerializeToString()

    # ---- metrics -------------------------------------------------------------------------

    def metrics(self) -> Iterable[Metric]:
        """Yield the hint metrics. This runs outside the node's thread."""
        node = self._node
        # Copy in one step, because the node's thread may add another target's hint statistics.
        ledgers = [*node.hints.ledgers.values()]
        total = {
            name: float(sum(getattr(ledger, name) for ledger in ledgers))
            for name in ("pending", "bytes", "delivered", "aged", "damaged", "refused")
        }
        yield "gauge", "hints_pending", "Hints stored for other nodes.", total["pending"]
        yield "gauge", "hints_bytes", "Size of the stored hints in bytes.", total["bytes"]
        yield (
            "gauge",
            "hints_under_way",
            ("Hint deliveries in flight."),
            float(node.handoff.in_flight),
        )
        yield (
            "counter",
            "hints_delivered",
            ("Hints delivered to their target replica."),
            total["delivered"],
        )
        yield (
            "counter",
            "hints_dropped",
            "Hints dropped because they were damaged, or were old and w replicas had the write.",
            total["aged"] + total["damaged"],
        )
        yield (
            "counter",
            "hints_refused",
            ("Hinted writes rejected because the hint store was full."),
            total["refused"],
        )
