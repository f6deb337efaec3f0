"""The permission that each gRPC method and HTTP route of a node requires.

A path that is not listed is denied to everyone. The tables list exactly the paths that exist.
"""

from __future__ import annotations

from enum import Enum
from typing import Final


class Requirement(Enum):
    """The kind of caller that a path requires. The values appear in error messages."""

    ANYONE = "no authentication"
    """Open to unauthenticated callers. This is used only for health checks."""
    KNOWN = "any user or node"
    CHECKED_BY_HANDLER = "a user with permission for the requested keys"
    """The handler checks the permission, because it depends on the request."""
    READER = "a user who may read everything"
    ADMIN = "an administrator of the whole cluster"
    NODE = "a node's certificate"


_KV, _CLUSTER, _PEER = "/kvnode.v1.KV/", "/kvnode.v1.Cluster/", "/kvnode.v1.Peer/"
METHODS: Final[dict[str, Requirement]] = {
    _KV + "Get": Requirement.CHECKED_BY_HANDLER,
    _KV + "Put": Requirement.CHECKED_BY_HANDLER,
    _KV + "Delete": Requirement.CHECKED_BY_HANDLER,
    _KV + "Increment": Requirement.CHECKED_BY_HANDLER,
    _KV + "Touch": Requirement.CHECKED_BY_HANDLER,
    _KV + "Conditional": Requirement.CHECKED_BY_HANDLER,
    _KV + "List": Requirement.CHECKED_BY_HANDLER,
    _KV + "Lists": Requirement.CHECKED_BY_HANDLER,
    _KV + "Changes": Requirement.CHECKED_BY_HANDLER,
    _KV + "ChangePages": Requirement.CHECKED_BY_HANDLER,
    _KV + "Restore": Requirement.CHECKED_BY_HANDLER,
    _KV + "Pipeline": Requirement.CHECKED_BY_HANDLER,
    _KV + "Commands": Requirement.CHECKED_BY_HANDLER,
    _CLUSTER + "GetTopology": Requirement.KNOWN,
    _CLUSTER + "GetStatus": Requirement.KNOWN,
    _CLUSTER + "GetHints": Requirement.KNOWN,
    # The handler checks the permission to trigger repair (`kick`).
    _CLUSTER + "GetConvergence": Requirement.KNOWN,
    _CLUSTER + "GetRepair": Requirement.KNOWN,
    _CLUSTER + "PlanTopology": Requirement.CHECKED_BY_HANDLER,
    _CLUSTER + "ListConflicts": Requirement.CHECKED_BY_HANDLER,
    _CLUSTER + "RestoreConflicts": Requirement.CHECKED_BY_HANDLER,
    _CLUSTER + "WhyNotReaped": Requirement.CHECKED_BY_HANDLER,
    _CLUSTER + "ChangeTopology": Requirement.CHECKED_BY_HANDLER,
    _CLUSTER + "ListUsers": Requirement.ADMIN,
    _CLUSTER + "StartRepair": Requirement.ADMIN,
    _CLUSTER + "CancelRepair": Requirement.ADMIN,
    _CLUSTER + "StartCompaction": Requirement.ADMIN,
    _CLUSTER + "GetCompaction": Requirement.KNOWN,
    _CLUSTER + "AcceptLoss": Requirement.ADMIN,
    "/kvnode.v1.Page/GetWork": Requirement.NODE,
    _PEER + "Link": Requirement.NODE,
    _PEER + "Bulk": Requirement.NODE,
    "/grpc.health.v1.Health/Check": Requirement.ANYONE,
    "/grpc.health.v1.Health/List": Requirement.ANYONE,
    "/grpc.health.v1.Health/Watch": Requirement.ANYONE,
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo": Requirement.KNOWN,
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": Requirement.KNOWN,
}
AUDITED: Final = {
    _CLUSTER + "StartRepair": "repair",
    _CLUSTER + "CancelRepair": "repair",
    _CLUSTER + "StartCompaction": "compact",
    _CLUSTER + "AcceptLoss": "accept_loss",
}
"""The audit action to log when one of these methods is denied before its handler runs."""
HTTP_ROUTES: Final[dict[str, Requirement]] = {
    "/live": Requirement.ANYONE,
    "/livez": Requirement.ANYONE,
    "/healthz": Requirement.ANYONE,
    "/ready": Requirement.ANYONE,
    "/readyz": Requirement.ANYONE,
    "/available": Requirement.ANYONE,
    "/metrics": Requirement.KNOWN,
    "/": Requirement.KNOWN,
    "/page.css": Requirement.KNOWN,
    "/page.js": Requirement.KNOWN,
    "/place.js": Requirement.KNOWN,
    "/cluster.json": Requirement.READER,
    "/keys.html": Requirement.KNOWN,
    "/keys.css": Requirement.KNOWN,
    "/keys.js": Requirement.KNOWN,
    "/keys.json": Requirement.CHECKED_BY_HANDLER,
}
