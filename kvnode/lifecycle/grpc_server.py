"""Builds the grpcio server with the node's services, health checks and reflection.

It serves every connection that kvnode.runtime.listener does not handle itself as a single stream.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Protocol

import grpc
from grpc_health.v1 import health_pb2_grpc
from grpc_health.v1.health import SERVICE_NAME as HEALTH

from kvnode.core.settings import Limits
from kvnode.lifecycle.reflection import add_reflection
from kvnode.runtime.access.gate import Gate
from kvnode.runtime.access.interceptor import interceptors
from kvnode.runtime.admin.health import Health
from kvnode.runtime.grpc_wire import server_options
from kvproto import kv_pb2, page_pb2, peer_pb2  # noqa: F401 (their descriptors, for reflection)

SERVICES = ("kvnode.v1.KV", "kvnode.v1.Cluster", "kvnode.v1.Peer", "kvnode.v1.Page")


class Service(Protocol):
    """A gRPC service of the node."""

    def handler(self) -> grpc.GenericRpcHandler:
        """Return the service's method handlers."""


def make_server(
    limits: Limits, gate: Gate | None, services: Iterable[Service], health: Health
) -> grpc.aio.Server:
    """Return a gRPC server that is not started yet. With `gate`, it authenticates every call."""
    server = grpc.aio.server(options=server_options(limits), interceptors=interceptors(gate))
    for service in services:
        server.add_generic_rpc_handlers((service.handler(),))
    health_pb2_grpc.add_HealthServicer_to_server(health, server)
    add_reflection(server, (*SERVICES, HEALTH))
    return server
