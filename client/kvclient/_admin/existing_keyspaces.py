"""Creates a keyspace unless it exists, while other clients may be doing the same.

Invariants:
- A keyspace counts as existing only if a node has reported it during the call.
- The call waits until the nodes have the keyspace, even if another client has created it.
- An existing keyspace is never changed, and is accepted only with the settings that the call names.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from kvclient._admin.confirmations import ChangeResult, confirm, make_and_confirm
from kvclient._routing.router import Topology
from kvclient._transport.topology_change import LAST_S, MadeChange
from kvclient.errors import InvalidRequest, Unavailable, with_reason
from kvproto import kv_pb2 as pb
from kvproto.formats.reasons import Reason
from kvproto.policy.notification_flags import normalized_flags

if TYPE_CHECKING:
    from kvclient._transport.cluster_connection import ClusterConnection

_REFRESH_SHARE = 0.25
"""The share of the remaining time for which an unresponsive node can delay the first check."""


async def create_unless_exists(
    cluster: ClusterConnection,
    creation: Sequence[pb.Change],
    given: Sequence[pb.Change],
    timeout_s: float,
) -> ChangeResult:
    """Apply `creation` unless its keyspace exists, and otherwise compare that with `given`."""
    loop = asyncio.get_running_loop()
    deadline, name = loop.time() + timeout_s, creation[0].create_keyspace.name
    while True:
        is_fresh = await cluster.refresh(_REFRESH_SHARE * (deadline - loop.time()))
        known, left_s = cluster.topology, deadline - loop.time()
        if is_fresh and name in known.keyspaces:
            if differences := "; ".join(_differences(known, name, given)):
                text = (
                    f"keyspace {name} already exists with other settings: {differences}; change "
                    "them with alter_keyspace(), or leave them out of this call"
                )
                raise with_reason(InvalidRequest(text), Reason.KEYSPACE_EXISTS)
            made = MadeChange(known.epoch, has_ended_login=False)
            return await confirm(cluster, made, known.members, deadline)
        try:
            return await make_and_confirm(cluster, creation, left_s)
        except InvalidRequest as refusal:
            if refusal.reason is not Reason.KEYSPACE_EXISTS:
                raise
        if deadline - loop.time() < 2 * LAST_S:
            raise Unavailable(f"keyspace {name} exists, but no node has sent its settings in time")
        await asyncio.sleep(LAST_S / 4)


def _differences(known: Topology, name: str, given: Sequence[pb.Change]) -> Iterator[str]:
    actual = known.keyspaces[name]
    for change in given:
        ((_, settings),) = change.ListFields()
        wanted = {field.name: value for field, value in settings.ListFields()}
        if change.HasField("set_isolation"):  # ListFields omits this field if it is false.
            wanted["isolate_commands"] = settings.isolate_commands
        for setting, value in wanted.items():
            now = getattr(actual, "is_sloppy" if setting == "sloppy" else setting)
            if _meaning(known, setting, now) != _meaning(known, setting, value):
                yield f"{setting} is {now!r}, not {value!r}"


def _meaning(known: Topology, setting: str, value: Any) -> object:
    """Return a value in a form that is the same for all its spellings."""
    if setting == "notify_keyspace_events":
        with suppress(ValueError):
            return normalized_flags(value)
    if setting == "home":
        return value or known.region_names[0]
    return value
