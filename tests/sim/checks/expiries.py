"""Checks the expiry that a node gives to each attempt of a write, which the other checks rely on.

- 5-ttl-counts-from-node-time: an attempt expires when its client has requested, or exactly one TTL
  after the node's time. The request stands if the client's estimate of that time is within the
  tolerance, and only then. An expiry that does not come from a TTL is never moved.
"""

from __future__ import annotations

from kvnode.core.messages.events import ClientWrite
from kvnode.runtime.clients.validation import has_expiry
from kvproto import kv_pb2
from kvproto.formats.expiry import NEVER
from kvproto.formats.timestamps import ms_of_hlc
from tests.sim.checks.story import Broken


def check_expiry(seed: int, write: ClientWrite, sent: kv_pb2.Puts, node_ms: int) -> None:
    """Compare a decoded write with the frame that the node has received at its time `node_ms`."""
    if not has_expiry(write.operation):
        return
    row = list(sent.id).index(write.id)
    due_ms = sent.expires_ms[row] if sent.expires_ms else 0
    client_ms = sent.clock_ms[row] if sent.clock_ms else 0
    ttl_ms = due_ms - client_ms
    if not due_ms and write.keyspace.ttl_s:
        ttl_ms = 1_000 * write.keyspace.ttl_s
        due_ms = ms_of_hlc(write.timestamp) + ttl_ms
    if due_ms == NEVER:
        due_ms = 0
    elif client_ms and ttl_ms > 0 and abs(node_ms - client_ms) > _tolerance_ms(ttl_ms):
        due_ms = node_ms + ttl_ms
    if write.operation.expires_ms != due_ms:
        raise Broken(
            "5-ttl-counts-from-node-time",
            f"seed {seed}: {write.key!r} expires at {write.operation.expires_ms}, not at {due_ms}; "
            f"the node's time is {node_ms}, and the client's is {client_ms}",
        )


def _tolerance_ms(ttl_ms: int) -> int:
    return max(100, min(ttl_ms // 2, 1_000))
