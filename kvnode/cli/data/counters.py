"""`kvnode incr`: adds to a counter.

The command uses a node's Increment RPC. A new client would need its own writer id, which the
counter would have to store for the sake of one increment. Another node is tried only if the
previous one certainly did not apply the increment.
"""

from __future__ import annotations

import asyncio

from kvnode.cli import admin_rpc, interrupts
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster import target
from kvnode.cli.errors import CommandError
from kvnode.reports import ailments, reachability
from kvproto import kv_pb2
from kvproto.formats.expiry import NEVER
from kvproto.transport import stream
from kvproto.transport.status import Code, StreamEnded, Unanswered
from kvproto.transport.tls import usual

_METHOD = "/kvnode.v1.KV/Increment"


def incr(arguments: Arguments) -> int:
    """Add to a counter and print its new value."""
    request = kv_pb2.IncrementRequest(
        keyspace=arguments.keyspace,
        by=arguments.by,
        w=arguments.w or 0,
        consistency=arguments.consistency or "",
        ttl_ms=_ttl_ms(arguments.ttl),
    )
    if arguments.collection is None:
        request.key = arguments.key
    else:
        request.entry.collection, request.entry.key = arguments.collection, arguments.key
    topology = target.topology(arguments)
    addresses = _coordinators(topology, arguments)
    data, refusal = request.SerializeToString(), target.unreachable_message(addresses, arguments)
    for address in _healthy_first(addresses):
        interrupts.set_outcome("the increment may or may not have been applied")
        try:
            call = stream.call_unary(
                address,
                _METHOD,
                data,
                timeout_s=arguments.timeout,
                tls=usual(),
                cluster_id=topology.cluster_id,
            )
            print(kv_pb2.IncrementResponse.FromString(asyncio.run(call)).value)
        except StreamEnded as ended:
            refusal = _refusal(ended)
        else:
            return 0
    raise CommandError(refusal)


def _coordinators(topology: kv_pb2.Topology, arguments: Arguments) -> list[str]:
    """Return the addresses to try. A unary call runs in the region of the node that receives it."""
    members = [*topology.members]
    if len(topology.regions) > 1 or arguments.region:
        with target.client(arguments, **target.region_options(arguments)) as client:
            near = {each.id for each in client.topology.members if each.region == client.region}
        members.sort(key=lambda each: each.id not in near)
        levels = {each.name: each.consistency for each in topology.keyspaces}
        if (arguments.consistency or levels.get(arguments.keyspace)) == "local":
            members = [each for each in members if each.id in near]
    return [each.address for each in members]


def _healthy_first(addresses: list[str]) -> list[str]:
    """Return the addresses that respond, with those of sick nodes last."""
    responses = admin_rpc.statuses(addresses, skips_down=True)
    statuses = {at: each for at, each in responses.items() if not isinstance(each, str)}
    found = [*statuses.values()]
    sick = {*reachability.isolated(found), *(each.node for each in ailments.describe(found))}
    return sorted(statuses, key=lambda at: statuses[at].state != "up" or statuses[at].node in sick)


def _ttl_ms(ttl: float | None) -> int:
    """Convert --ttl to the request's milliseconds. Round up to at least 1, because 0 means the
    default TTL.
    """
    if ttl is None:
        return 0
    return max(1, round(min(1_000 * ttl, NEVER)))


def _refusal(ended: StreamEnded) -> str:
    """Return the error text of an unavailable node, so that the next node can be tried. Raises
    CommandError if a retry is unsafe or pointless.
    """
    code, details, _ = ended.status
    if isinstance(ended, Unanswered) or code is Code.DEADLINE_EXCEEDED:
        raise CommandError(
            f"{details}: the increment may still be applied; check with `kvnode get`"
        ) from ended
    if code is not Code.UNAVAILABLE:
        raise CommandError(details) from ended
    return details
