"""The Python client for kvnode, a leaderless replicated key-value store.

    with kvclient.Client("127.0.0.1:7001") as db:
        db.put("user:1", b"ada")
        db.get("user:1")

`Client` blocks and is thread-safe; `AsyncClient` has the same methods for asyncio. The package
depends on protobuf, hpack and mmh3, and does not need the server to be installed.
"""

from kvclient._admin.confirmations import ChangeResult
from kvclient._admin.convergence import Convergence, Difference, HintLedger
from kvclient._admin.plans import NodePlan, Plan
from kvclient._admin.transfers import Transfer, Transfers
from kvclient._admin.users import Right, User
from kvclient._api.async_client import AsyncClient
from kvclient._api.async_collection import AsyncCollection, AsyncTypedCollection
from kvclient._api.async_keyspace import (
    AsyncKeyspace,
    AsyncSessionClient,
    AsyncTypedKeyspace,
)
from kvclient._api.async_lease import AsyncLease
from kvclient._api.client import Client
from kvclient._api.collection import Collection, TypedCollection
from kvclient._api.containers.async_hashes import AsyncRemoteHash
from kvclient._api.containers.async_lists import AsyncRemoteList
from kvclient._api.containers.async_sets import AsyncRemoteHyperLogLog, AsyncRemoteSet
from kvclient._api.containers.async_sorted_sets import AsyncRemoteSortedSet
from kvclient._api.containers.hashes import RemoteHash
from kvclient._api.containers.lists import RemoteList
from kvclient._api.containers.sets import RemoteHyperLogLog, RemoteSet
from kvclient._api.containers.sorted_sets import RemoteSortedSet
from kvclient._api.exports import publish as _publish
from kvclient._api.keyspace import Keyspace, SessionClient, TypedKeyspace
from kvclient._api.lease import Lease
from kvclient._api.tables.async_query import AsyncQuery
from kvclient._api.tables.async_table import AsyncTable
from kvclient._api.tables.definitions import Index
from kvclient._api.tables.query import Query
from kvclient._api.tables.table import Table
from kvclient._base.ttl import ExpiresAt
from kvclient._calls.async_scan_iterators import AsyncListing
from kvclient._calls.feed_results import Change, ChangePage
from kvclient._calls.scan_iterators import Listing
from kvclient._calls.update_loop import DELETE
from kvclient._routing.router import KeyspaceSettings, Member, Region, Topology
from kvclient._sessions.session import Session
from kvclient.bounds import Bounds
from kvclient.errors import (
    ChangeCancelled,
    ClusterReplaced,
    ConditionFailed,
    CorruptData,
    CursorExpired,
    DecodeError,
    IncomparableBound,
    IndexIncomplete,
    InvalidRequest,
    KVError,
    LockLost,
    LockTimeout,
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
    WrongType,
)
from kvclient.results import (
    BuildProgress,
    Claimed,
    Confidence,
    Conflict,
    Explain,
    Latest,
    Metrics,
    Page,
    Record,
    ReplicaReport,
    Row,
    Sibling,
    Status,
    WriteResult,
)
from kvproto.transport.tls import TLS

__version__ = "0.10.0"

__all__ = [
    "DELETE",
    "TLS",
    "AsyncClient",
    "AsyncCollection",
    "AsyncKeyspace",
    "AsyncLease",
    "AsyncListing",
    "AsyncQuery",
    "AsyncRemoteHash",
    "AsyncRemoteHyperLogLog",
    "AsyncRemoteList",
    "AsyncRemoteSet",
    "AsyncRemoteSortedSet",
    "AsyncSessionClient",
    "AsyncTable",
    "AsyncTypedCollection",
    "AsyncTypedKeyspace",
    "Bounds",
    "BuildProgress",
    "Change",
    "ChangeCancelled",
    "ChangePage",
    "ChangeResult",
    "Claimed",
    "Client",
    "ClusterReplaced",
    "Collection",
    "ConditionFailed",
    "Confidence",
    "Conflict",
    "Convergence",
    "CorruptData",
    "CursorExpired",
    "DecodeError",
    "Difference",
    "ExpiresAt",
    "Explain",
    "HintLedger",
    "IncomparableBound",
    "Index",
    "IndexIncomplete",
    "InvalidRequest",
    "KVError",
    "Keyspace",
    "KeyspaceSettings",
    "Latest",
    "Lease",
    "Listing",
    "LockLost",
    "LockTimeout",
    "Member",
    "Metrics",
    "MultipleValues",
    "NodePlan",
    "Overloaded",
    "Page",
    "PartialFailure",
    "PermissionDenied",
    "Plan",
    "Query",
    "Record",
    "Region",
    "RemoteHash",
    "RemoteHyperLogLog",
    "RemoteList",
    "RemoteSet",
    "RemoteSortedSet",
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
    "Table",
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
    "WrongType",
]

_publish(__name__, [globals()[name] for name in __all__])
