"""gRPC server reflection, in both of its versions.

grpcio-reflection implements only v1alpha, and some tools ask only for v1. The two protocols differ
only in their package name, so one servicer answers both.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool
from grpc_reflection.v1alpha import reflection, reflection_pb2

_V1_PACKAGE: Final = "grpc.reflection.v1"
SERVICES: Final = (f"{_V1_PACKAGE}.ServerReflection", reflection.SERVICE_NAME)


def add_reflection(server: grpc.aio.Server, services: Iterable[str]) -> None:
    """Add the reflection services to a server. They list `services` and themselves."""
    descriptor_pool.Default().AddSerializedFile(_v1_file().SerializeToString())
    servicer = reflection.aio.ReflectionServicer((*services, *SERVICES))
    method = grpc.stream_stream_rpc_method_handler(
        servicer.ServerReflectionInfo,
        request_deserializer=reflection_pb2.ServerReflectionRequest.FromString,
        response_serializer=reflection_pb2.ServerReflectionResponse.SerializeToString,
    )
    methods = {"ServerReflectionInfo": method}
    server.add_generic_rpc_handlers(
        [grpc.method_handlers_generic_handler(name, methods) for name in SERVICES]
    )


def _v1_file() -> descriptor_pb2.FileDescriptorProto:
    """Return the descriptor of v1. Tools expect a description of every service that is listed."""
    file = descriptor_pb2.FileDescriptorProto.FromString(reflection_pb2.DESCRIPTOR.serialized_pb)
    old = file.package
    file.name, file.package = "grpc/reflection/v1/reflection.proto", _V1_PACKAGE
    file.ClearField("options")  # the options hold v1alpha's package names for other languages
    for message in file.message_type:
        for field in message.field:
            if field.type_name:
                field.type_name = field.type_name.replace(old, _V1_PACKAGE)
    for method in file.service[0].method:
        method.input_type = method.input_type.replace(old, _V1_PACKAGE)
        method.output_type = method.output_type.replace(old, _V1_PACKAGE)
    return file
