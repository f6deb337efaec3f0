"""The permission tables cover every gRPC method and HTTP route."""

from __future__ import annotations

from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2

from kvnode.runtime.access.route_permissions import HTTP_ROUTES, METHODS, Requirement
from kvnode.runtime.admin.http import HttpServer
from kvnode.runtime.admin.readiness import Readiness
from kvproto import kv_pb2, page_pb2, peer_pb2
from tests.support.processes.nodes import free_base

SERVED = (kv_pb2, page_pb2, peer_pb2, health_pb2, reflection_pb2)
"""Every service on a node's port. tests/cluster/security/test_secured.py checks a real node."""


def test_every_grpc_method_has_a_permission():
    methods = {
        f"/{service.full_name}/{method.name}"
        for wire in SERVED
        for service in wire.DESCRIPTOR.services_by_name.values()
        for method in service.methods
    }
    methods.add("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo")  # has no module
    assert methods == METHODS.keys()


def test_every_http_route_has_a_permission():
    site = HttpServer(f"127.0.0.1:{free_base(1)}", Readiness())
    try:
        assert site.routes.keys() == HTTP_ROUTES.keys()
    finally:
        site.close()


def test_only_health_checks_need_no_authentication():
    everybodys = [
        path for path, need in (METHODS | HTTP_ROUTES).items() if need is Requirement.ANYONE
    ]
    assert all(
        "Health" in path
        or path.endswith(("live", "livez", "healthz", "ready", "readyz", "available"))
        for path in everybodys
    )
