"""The `kvnode.v1.Peer` service, which carries the accepted peer links of a real node over HTTP/2.

This is the only part of the accepting side that uses streams and asyncio tasks. The simulator
replaces it, and runs kvnode.runtime.peers.inbound unchanged.

Invariants:
- A stream whose handshake does not finish in time is ended.
- A malformed frame ends only its stream. Any unexpected exception stops the node.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial

import grpc

from kvnode.core.ring.topology import NodeId
from kvnode.runtime.duplex import converse
from kvnode.runtime.grpc_wire import Stream, StreamMethod, handlers
from kvnode.runtime.outbox import Outgoing
from kvnode.runtime.peers import incarnations
from kvnode.runtime.peers.codec import BadFrame
from kvnode.runtime.peers.frame_headers import TopologyNotDurable
from kvnode.runtime.peers.inbound import Handshake, InboundLink, InboundLinks
from kvnode.runtime.peers.link import BULK, LINK
from kvnode.runtime.pump import Pump
from kvnode.runtime.sockets import keep_alive
from kvproto.transport.status import Code, StreamEnded
from kvproto.transport.stream import ServerEnd
from kvproto.transport.tls import TLS

log = logging.getLogger(__name__)

_HELLO_S = 5.0
_PROBE_S = 4.0
SERVICE = "kvnode.v1.Peer"


class PeerService:
    """Implements `kvnode.v1.Peer` for one node.

    Args:
        links: Handles the handshakes and the frames.
        pump: Applies backpressure, and stops the node after a bug.
        tls: The credentials for probing which incarnation answers at a peer's address.
    """

    def __init__(self, links: InboundLinks, pump: Pump, *, tls: TLS | None = None) -> None:
        self._links = links
        self._pump = pump
        self._who_answers: Callable[[str, NodeId, bytes], Awaitable[int]] = partial(
            incarnations.who_answers, tls=tls
        )
        self.streams: dict[str, StreamMethod] = {LINK: self._link, BULK: self._bulk}
        """The service's streaming methods, by name."""

    def handler(self) -> grpc.GenericRpcHandler:
        """Return the gRPC handlers."""
        return handlers(SERVICE, streams=self.streams)

    async def _link(self, stream: Stream) -> None:
        await self._serve(LINK, stream)

    async def _bulk(self, stream: Stream) -> None:
        await self._serve(BULK, stream)

    async def _serve(self, kind: str, stream: Stream) -> None:
        self._links.require_room()
        accepted = self._links.open(kind, await self._handshake(stream), Outgoing)
        assert isinstance(accepted.outgoing, Outgoing)
        if isinstance(stream, ServerEnd):
            keep_alive(stream.ping_on_demand())  # Pings would wake the node for every quiet peer.
        refused = None
        try:
            await converse(
                reader=self._read_frames(accepted, stream),
                writer=accepted.outgoing.run(stream.write, stream),
                stop_writer=accepted.outgoing.close,
            )
        except TopologyNotDurable as exc:
            raise StreamEnded(Code.UNAVAILABLE, str(exc)) from None
        except BadFrame as exc:
            refused = str(exc)
        except Exception as exc:  # noqa: BLE001 (passed on: it stops the node)
            self._pump.fail(exc)
        finally:
            self._links.close(accepted)
        if refused is not None:
            log.warning(
                "peer_frame_refused peer=%d why=this node closed the peer's connection after an "
                "invalid message (%s). If this repeats, check the peer's kvnode version and "
                "report it as a bug",
                accepted.number,
                refused,
            )
            raise StreamEnded(Code.INVALID_ARGUMENT, refused)

    async def _handshake(self, stream: Stream) -> Handshake:
        """Run the handshake with a timeout. Raise StreamEnded if it fails."""
        try:
            async with asyncio.timeout(_HELLO_S):
                return await self._greet(stream)
        except TimeoutError:
            raise StreamEnded(
                Code.DEADLINE_EXCEEDED,
                "timed out waiting for a hello, the peer's handshake message",
            ) from None
        except BadFrame as exc:
            raise StreamEnded(Code.INVALID_ARGUMENT, str(exc)) from None
        except StreamEnded:
            raise  # already rejected or disconnected
        except Exception as exc:
            self._pump.fail(exc)
            raise

    async def _greet(self, stream: Stream) -> Handshake:
        if (data := await stream.read()) is None:
            raise BadFrame("the stream ended before its hello, the peer's handshake message")
        handshake = self._links.begin_handshake(data)
        alive = await self._run_probe(handshake)
        await stream.write(self._links.finish_handshake(handshake, alive))
        if handshake.refusal is not None:
            code = Code.PERMISSION_DENIED if handshake.member is None else Code.ALREADY_EXISTS
            raise StreamEnded(code, handshake.refusal.why)
        return handshake

    async def _run_probe(self, handshake: Handshake) -> int:
        """Return the incarnation that answers the probe, or 0. A rival of the sender goes first."""
        if (probe := handshake.probe) is None:
            return 0
        found = await asyncio.gather(
            *(self._ask(each, probe.member.id, handshake.frame.cluster) for each in probe.addresses)
        )
        rivals = (each for each in found if each not in (0, handshake.frame.hello.incarnation))
        return next(rivals, max(found))

    async def _ask(self, address: str, node: NodeId, cluster_id: bytes) -> int:
        """Probe one address. The lookup of an abandoned name must not outlast the handshake."""
        try:
            async with asyncio.timeout(_PROBE_S):
                return await self._who_answers(address, node, cluster_id)
        except TimeoutError:
            return 0

    async def _read_frames(self, accepted: InboundLink, stream: Stream) -> None:
        accepted.reader = asyncio.current_task()
        while await stream.read_each(partial(self._links.take_frame, accepted)):
            await self._pump.has_room()
