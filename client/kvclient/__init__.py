"""The Python client of kvnode, a leaderless replicated key-value store.

    with kvclient.Client("127.0.0.1:7001") as db:
        db.put("user:1", b"ada")
        db.get("user:1")

`Client` is for threads, `AsyncClient` for event loops; see docs/client.md. It needs
protobuf and mmh3, and nothing of the node.
"""

from kvclient.aio import AsyncClient, AsyncKeyspace, AsyncSessionClient, AsyncTypedKeyspace
from kvclient.aiocollection import AsyncCollection, AsyncTypedCollection
from kvclient.api import Client, Keyspace, SessionClient, TypedKeyspace
from kvclient.bounds import Bounds
from kvclient.collection import Collection, TypedCollection
from kvclient.convergence import Convergence, Difference, HintLedger
from kvclient.errors import (
    CorruptData,
    DecodeError,
    InvalidRequest,
    KVError,
    MultipleValues,
    Overloaded,
    PartialFailure,
    PermissionDenied,
    Reply,
    StalePlan,
    StorageFull,
    Timeout,
    Unauthenticated,
    Unavailable,
    Uncertain,
    UnknownKeyspace,
)
from kvclient.lifetime import ExpiresAt
from kvclient.plans import NodePlan, Plan
from kvclient.results import (
    Confidence,
    Conflict,
    Explain,
    Metrics,
    Record,
    ReplicaReport,
    Row,
    Sibling,
    Status,
    WriteResult,
)
from kvclient.routing import KeyspaceSettings, Member, Topology
from kvclient.session import Session
from kvclient.transfers import Transfer, Transfers
from kvclient.users import Right, User
from kvproto.tls import TLS

__all__ = [
    "TLS",
    "AsyncClient",
    "AsyncCollection",
    "AsyncKeyspace",
    "AsyncSessionClient",
    "AsyncTypedCollection",
    "AsyncTypedKeyspace",
    "Bounds",
    "Client",
    "Collection",
    "Confidence",
    "Conflict",
    "Convergence",
    "CorruptData",
    "DecodeError",
    "Difference",
    "ExpiresAt",
    "Explain",
    "HintLedger",
    "InvalidRequest",
    "KVError",
    "Keyspace",
    "KeyspaceSettings",
    "Member",
    "Metrics",
    "MultipleValues",
    "NodePlan",
    "Overloaded",
    "PartialFailure",
    "PermissionDenied",
    "Plan",
    "Record",
    "ReplicaReport",
    "Reply",
    "Right",
    "Row",
    "Session",
    "SessionClient",
    "Sibling",
    "StalePlan",
    "Status",
    "StorageFull",
    "Timeout",
    "Topology",
    "Transfer",
    "Transfers",
    "TypedCollection",
    "TypedKeyspace",
    "Unauthenticated",
    "Unavailable",
    "Uncertain",
    "UnknownKeyspace",
    "User",
    "WriteResult",
]
