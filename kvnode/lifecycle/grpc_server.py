"""Builds the grpcio server with the node's services, health checks and reflection.

It serves every connection that kvnode.runtime.listener does not handle itself as a single stream.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Protocol

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool
from grpc_health.v1 import health_pb2_grpc
from grpc_health.v1.health import SERVICE_NAME as HEALTH
from grpc_reflection.v1alpha import reflection, reflection_pb2

from kvnode.core.settings import Limits
from kvnode.runtime.access.gate import Gate
from kvnode.runtime.access.interceptor import interceptors
from kvnode.runtime.admin.health import Health
from kvnode.runtime.grpc_wire import server_options
from kvproto import kv_pb2, page_pb2, peer_pb2  # noqa: F401 (their descriptors, for reflection)

SERVICES = ("kvnode.v1.KV", "kvnode.v1.Cluster", "kvnode.v1.Peer", "kvnode.v1.Page")
_REFLECTION_V1 = "grpc.reflection.v1"
_REFLECTION_SERVICES = (f"{_REFLECTION_V1}.ServerReflection", reflection.SERVICE_NAME)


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
    _add_reflection(server, (*SERVICES, HEALTH))
    return server


def _add_reflection(server: grpc.aio.Server, services: Iterable[str]) -> None:
    """Add the reflection services to a server. They list `services` and themselves.

    grpcio-reflection implements only v1alpha, and some tools ask only for v1. The two protocols
    differ only in their package name, so one servicer answers both.
    """
    descriptor_pool.Default().AddSerializedFile(_reflection_v1_file().SerializeToString())
    servicer = reflection.aio.ReflectionServicer((*services, *_REFLECTION_SERVICES))
    method = grpc.stream_stream_rpc_method_handler(
        servicer.ServerReflectionInfo,
        request_deserializer=reflection_pb2.ServerReflectionRequest.FromString,
        response_serializer=reflection_pb2.ServerReflectionResponse.SerializeToString,
    )
    methods = {"ServerReflectionInfo": method}
    server.add_generic_rpc_handlers(
        [grpc.method_handlers_generic_handler(name, methods) for name in _REFLECTION_SERVICES]
    )


def _reflection_v1_file() -> descriptor_pb2.FileDescriptorProto:
    """Return the descriptor of v1. Tools expect a description of every service that is listed."""
    file = descriptor_pb2.FileDescriptorProto.FromString(reflection_pb2.DESCRIPTOR.serialized_pb)
    old = file.package
    file.name, file.package = "grpc/reflection/v1/reflection.proto", _REFLECTION_V1
    file.ClearField("options")  # the options hold v1alpha's package names for other languages
    for message in file.message_type:
        for field in message.field:
            if field.type_name:
                field.type_name = field.type_name.replace(old, _REFLECTION_V1)
    for method in file.service[0].method:
        method.input_type = method.input_type.replace(old, _REFLECTION_V1)
        method.output_type = method.output_type.replace(old, _REFLECTION_V1)
    return file
