"""The rule by which the client and the CLI refuse a node that is older than 0.9.0.

Such a node ignores fields that it does not know, so it could apply a request with another meaning.
Only a node's status has its version.
"""

from __future__ import annotations

import re

from kvproto import kv_pb2
from kvproto.transport.status import Code, StreamEnded

_OLDEST = (0, 9)
_ADVICE = "upgrade the cluster to 0.9.0 first, or stop all nodes and start the new version"


class NodeTooOld(StreamEnded):
    """A node runs a version that is not supported. It has received only requests that read."""


def require_supported(status: kv_pb2.Status, address: str) -> None:
    """Raise NodeTooOld if the status is that of a node older than 0.9.0."""
    if _release(status) < _OLDEST:
        # Release 0.2.0 reports itself as 0.1.0.
        version = "0.1.0 or 0.2.0" if status.version == "0.1.0" else status.version
        text = f"node {status.node} at {address} runs kvnode {version}, which is too old: {_ADVICE}"
        raise NodeTooOld(Code.FAILED_PRECONDITION, text)


def refuses_old_peers(status: kv_pb2.Status) -> bool:
    """Return whether a node links only to supported peers. A node of 0.9.0 links to older ones."""
    return _release(status) > _OLDEST


def _release(status: kv_pb2.Status) -> tuple[int, ...]:
    """Return a node's major and minor version. Every old release reports them in this form."""
    found = re.match(r"(\d{1,9})\.(\d{1,9})", status.version)
    return (*map(int, found.groups()),) if found else _OLDEST
