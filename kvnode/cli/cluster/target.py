"""Finds the cluster that a command targets, and checks that it is reachable.

The addresses come from --seeds or KVNODE_URL, or else from the cluster in --data.

Invariants:
- If no node is listening, the command fails at once and says how to start the cluster.
- A suspended or slow node is not reported as absent.
- A command never uses another cluster that has taken the ports of the one in --data, or the cluster
  of which --data is a copy.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvnode.cli import admin_rpc
from kvnode.cli.arguments import Arguments, command_line
from kvnode.cli.common_flags import DefaultTimeout
from kvnode.cli.errors import CommandError
from kvproto import kv_pb2
from kvproto.text.address import split_address
from kvproto.text.formatting import listed
from kvproto.text.url import VARIABLE
from kvproto.transport.connection_race import connect_first
from kvproto.transport.resolver import Unresolved, resolve

if TYPE_CHECKING:
    import kvclient

OUTAGE_S = 5.0
"""For how many seconds a scan waits for an unreachable quorum. A node restarts within this time."""
_FIND_S = 5.0
_PROBE_S = 1.0
"""The connect timeout in seconds. It matters only for remote seeds, since a local connection
succeeds or fails immediately.
"""


def addresses_of(arguments: Arguments) -> tuple[str, ...]:
    """Return the addresses of --seeds, or of the nodes in --data."""
    if arguments.seeds:
        return tuple(arguments.seeds)
    from kvnode.cli.cluster.local import LocalCluster  # noqa: PLC0415 (not needed with --seeds)

    return LocalCluster.open(arguments.data).addresses


def reachable(arguments: Arguments) -> tuple[str, ...]:
    """Return the target addresses after checking that one of them accepts connections.

    Raises:
        CommandError: None does.
    """
    addresses = addresses_of(arguments)
    if not any_reachable(addresses, timeout_s=_PROBE_S):
        raise CommandError(unreachable_message(addresses, arguments))
    return addresses


def region_options(arguments: Arguments) -> dict[str, Any]:
    """Return the client's options for --region and --consistency, if a data command has them."""
    from kvclient._routing.regions import ANY_REGION  # noqa: PLC0415 (slow import)

    given = vars(arguments)
    return {"region": given.get("region") or ANY_REGION, "consistency": given.get("consistency")}


def scan_bounds(arguments: Arguments, **others: Any) -> kvclient.Bounds:
    """Return the bounds with which a scan waits only briefly for an unreachable quorum.

    With an explicit --timeout, it waits for all of that time.
    """
    from kvclient import Bounds  # noqa: PLC0415 (slow import)

    is_default = isinstance(arguments.timeout, DefaultTimeout)
    return Bounds(outage_ms=1_000 * OUTAGE_S if is_default else 0, **others)


@contextmanager
def client(arguments: Arguments, **options: Any) -> Iterator[kvclient.Client]:
    """Open a client for admin requests. Raises: CommandError, if no node is reachable."""
    import kvclient  # noqa: PLC0415 (slow import, which most commands do not need)
    from kvclient._routing.regions import ANY_REGION  # noqa: PLC0415

    options.setdefault("region", ANY_REGION)
    with kvclient.Client(reachable(arguments), timeout=_FIND_S, session=False, **options) as found:
        check_cluster(found.topology.cluster_id, arguments)
        yield found


def topology(arguments: Arguments) -> kv_pb2.Topology:
    """Return the newest topology that any node knows. Raises: CommandError, if none answers."""
    known = admin_rpc.topology(reachable(arguments))
    if known is None:
        raise CommandError(no_topology_message(arguments))
    check_cluster(known.cluster_id, arguments)
    return known


def check_cluster(cluster_id: bytes, arguments: Arguments) -> None:
    """Raise CommandError if the responding cluster is not the one in --data.

    Local clusters use the same ports by default, so another one may respond while this one is down.
    """
    if arguments.seeds:
        return
    if own_id(arguments.data) in (None, cluster_id):
        _refuse_copy(arguments.data)
        return
    up = command_line("up", arguments.data)
    raise CommandError(
        f"the cluster in {arguments.data} is down, and another cluster is using its "
        f"addresses: stop that cluster and run `{up}`, or select it with --data or --seeds"
    )


def _refuse_copy(data: Path) -> None:
    """Raise CommandError if `data` is a copy of the running cluster's directory."""
    from kvnode.cli.cluster.local import LocalCluster  # noqa: PLC0415 (not needed with --seeds)

    if LocalCluster.open(data).is_copy():
        raise CommandError(
            f"{data} is a copy of the running cluster's directory, and no node runs from it: "
            "select the running cluster with --data or --seeds"
        )


def own_id(data: Path) -> bytes | None:
    """Return the id of the cluster in a directory, or None if its cluster.key is unreadable."""
    from kvnode.lifecycle.cluster_key import ClusterKeyError, load  # noqa: PLC0415 (not needed with --seeds)

    try:
        return load(data).cluster_id
    except ClusterKeyError:
        return None


def no_topology_message(arguments: Arguments) -> str:
    """Return the error message for when no node returns a topology.

    A seed that is running but not serving yet reports the reason in its status.
    """
    for address, status in admin_rpc.statuses(arguments.seeds or ()).items():
        if not isinstance(status, str) and status.why:
            return f"the node at {address} is not ready: {status.why}"
    return unreachable_message(addresses_of(arguments), arguments)


def unreachable_message(addresses: Sequence[str], arguments: Arguments) -> str:
    """Return the error message for when no node is reachable."""
    where = listed(addresses, 3)
    if arguments.seeds:
        source = VARIABLE if vars(arguments).get("is_from_variable") else "--seeds"
        return f"no node answers at {where}: check {source}, and that the nodes are running"
    return f"no node answers at {where}: `{command_line('up', arguments.data)}` starts the cluster"


def any_reachable(addresses: Sequence[str], *, timeout_s: float) -> bool:
    """Return whether an address accepts a TCP connection within `timeout_s` after its lookup.

    Raises:
        CommandError: None of the host names can be resolved.
    """
    unresolved: list[Unresolved] = []

    async def accepts(address: str) -> bool:
        host, port = split_address(address)
        try:
            hosts = await resolve(host)
            await connect_first(
                hosts, lambda ip: _probe(ip, port), lambda _: None, timeout_s=timeout_s
            )
        except OSError as error:
            if isinstance(error, Unresolved):
                unresolved.append(error)
            return False
        return True

    async def any_accepts() -> bool:
        for probe in asyncio.as_completed([accepts(address) for address in addresses]):
            if await probe:
                return True
        return False

    def run() -> None:
        try:
            outcome.set_result(asyncio.run(any_accepts()))
        except Exception as error:  # noqa: BLE001 (the calling thread raises it)
            outcome.set_exception(error)

    # The caller's thread may run an event loop already, and Ctrl-C must not wait for this one.
    outcome: Future[bool] = Future()
    threading.Thread(target=run, name="probe", daemon=True).start()
    is_reachable = outcome.result()
    if unresolved and len(unresolved) == len(addresses):
        raise CommandError(f"no node answers at {listed(addresses, 3)}: {unresolved[0]}")
    return is_reachable


async def _probe(ip: str, port: int) -> None:
    with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET) as probe:
        probe.setblocking(False)
        await asyncio.get_running_loop().sock_connect(probe, (ip, port))
