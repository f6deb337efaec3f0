"""Who may call what: every method and route of a node, by name.

What is not here is open to nobody. Laws: each service's methods and each of HTTP's routes stand
here, and nothing else does. Tests: tests/unit/runtime/access/test_needs.py,
tests/cluster/test_secured.py.
"""

from __future__ import annotations

from enum import Enum
from typing import Final


class Need(Enum):
    """What a caller must be."""

    ANYONE = "anyone, known or not"
    """Probes alone: they tell whether a node is up."""
    KNOWN = "any user or node"
    JUDGED = "a user, who may do it with these keys"
    """What is asked for says which: whoever serves the call judges that."""
    READER = "a user who may read everything"
    ADMIN = "an administrator of the whole cluster"
    NODE = "a node, as itself"


_KV, _CLUSTER, _PEER = "/kvnode.v1.KV/", "/kvnode.v1.Cluster/", "/kvnode.v1.Peer/"
METHODS: Final[dict[str, Need]] = {
    _KV + "Get": Need.JUDGED,
    _KV + "Put": Need.JUDGED,
    _KV + "Delete": Need.JUDGED,
    _KV + "Increment": Need.JUDGED,
    _KV + "Touch": Need.JUDGED,
    _KV + "List": Need.JUDGED,
    _KV + "Lists": Need.JUDGED,
    _KV + "Restore": Need.JUDGED,
    _KV + "Pipeline": Need.JUDGED,
    _CLUSTER + "GetTopology": Need.KNOWN,
    _CLUSTER + "GetStatus": Need.KNOWN,
    _CLUSTER + "GetHints": Need.KNOWN,
    _CLUSTER + "GetConvergence": Need.KNOWN,  # Its handler checks the right to `kick`.
    _CLUSTER + "GetRepair": Need.KNOWN,
    _CLUSTER + "PlanTopology": Need.JUDGED,
    _CLUSTER + "ListConflicts": Need.JUDGED,
    _CLUSTER + "RestoreConflicts": Need.JUDGED,
    _CLUSTER + "WhyNotReaped": Need.JUDGED,
    _CLUSTER + "ChangeTopology": Need.JUDGED,
    _CLUSTER + "ListUsers": Need.ADMIN,
    _CLUSTER + "StartRepair": Need.ADMIN,
    _CLUSTER + "CancelRepair": Need.ADMIN,
    "/kvnode.v1.Page/GetWork": Need.NODE,
    _PEER + "Link": Need.NODE,
    _PEER + "Bulk": Need.NODE,
    "/grpc.health.v1.Health/Check": Need.ANYONE,
    "/grpc.health.v1.Health/List": Need.ANYONE,
    "/grpc.health.v1.Health/Watch": Need.ANYONE,
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo": Need.KNOWN,
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": Need.KNOWN,
}
HTTP_ROUTES: Final[dict[str, Need]] = {
    "/live": Need.ANYONE,
    "/livez": Need.ANYONE,
    "/healthz": Need.ANYONE,
    "/ready": Need.ANYONE,
    "/readyz": Need.ANYONE,
    "/metrics": Need.KNOWN,
    "/": Need.KNOWN,
    "/page.css": Need.KNOWN,
    "/page.js": Need.KNOWN,
    "/cluster.json": Need.READER,
}
