"""Keeps a client's requests away from nodes that are too old (kvproto.policy.node_versions).

The statuses that a client receives while it connects admit most nodes, so the gate seldom needs a
request of its own.

Invariants:
- No stream is opened to a node, and no request that writes is sent to it, before it is admitted.
- A node is checked again after a stream to it has ended, because it may have been restarted.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from kvproto import kv_pb2 as pb
from kvproto.policy.node_versions import NodeTooOld, require_supported
from kvproto.transport.status import StreamEnded, Unanswered
from kvproto.transport.stream import call_unary
from kvproto.transport.tls import TLS

log = logging.getLogger("kvclient")


class VersionGate:
    """Remembers, by address, which nodes run a supported version."""

    def __init__(self, tls: TLS | None) -> None:
        self._tls = tls
        self._admitted: set[str] = set()
        self._logged: set[str] = set()
        self.refused: dict[str, str] = {}
        """The error for each node that was too old when it last reported its version."""
        self.is_logging = False
        """Whether refusals are logged. While the client connects, they are raised instead."""

    def admit(self, addresses: Iterable[str]) -> None:
        """Admit nodes that are known to run a supported version."""
        for address in addresses:
            self._admitted.add(address)
            self.refused.pop(address, None)

    def forget(self, address: str) -> None:
        """Have a node checked again before its next request."""
        self._admitted.discard(address)

    def on_status(self, address: str, status: pb.Status) -> None:
        """Admit the node that has sent a status, or raise NodeTooOld."""
        try:
            require_supported(status, address)
        except NodeTooOld as error:
            if self.is_logging and address not in self._logged:
                self._logged.add(address)
                log.warning("node_too_old: %s", error, extra={"node": status.node})
            self.forget(address)
            self.refused[address] = str(error)
            raise
        self.admit((address,))

    async def check(self, address: str, timeout_s: float, *, includes_lookup: bool = False) -> None:
        """Return once a node is admitted. The arguments are those of `call_unary`.

        Raises:
            NodeTooOld: The node is too old.
            StreamEnded: The node did not report its version.
        """
        if address in self._admitted:
            return
        try:
            # This names no cluster, so that the caller's own request finds a node of another one.
            data = await call_unary(
                address, "/kvnode.v1.Cluster/GetStatus", b"",
                timeout_s=timeout_s, tls=self._tls, includes_lookup=includes_lookup,
            )  # fmt: skip
        except Unanswered as ended:
            raise StreamEnded(*ended.status) from ended  # The caller's request has not been sent.
        self.on_status(address, pb.Status.FromString(data))
