"""`kvnode compact`: reclaims the space of deleted and overwritten data, one node at a time.

A node continues its compaction whether or not the command is watching. The command therefore waits
for any node that is still compacting before it starts another. It skips a node that it cannot
compact, and its exit status is 0 only if it has skipped none.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from kvnode.cli import admin_rpc, interrupts, terminal
from kvnode.cli.arguments import Arguments, command_line
from kvnode.cli.cluster import target
from kvnode.cli.errors import CommandError, UsageError
from kvnode.cli.progress import LINE_EVERY_S
from kvproto import kv_pb2

POLL_S = 0.25
RESPONSE_WAIT_S = 10.0


class _NotCompacted(Exception):
    """The reason why a node was not compacted."""


def compact(arguments: Arguments) -> int:
    """Compact the given nodes, or all nodes, one after the other."""
    known = target.topology(arguments)
    members = {member.id: member for member in known.members}
    if unknown := [name for name in arguments.nodes if name not in members]:
        raise UsageError(f"no node {unknown[0]!r} in the cluster, which has {', '.join(members)}")
    interrupts.set_outcome("a node that has begun finishes its compaction; no other node begins")
    running = _running(known)
    wanted = [*dict.fromkeys(arguments.nodes or members)]
    freed, skipped = 0, []
    for name in dict.fromkeys((*running, *wanted)):
        try:
            freed += _compact(known.cluster_id, members[name], is_running=name in running)
        except _NotCompacted as why:
            print(f"{name}: not compacted: {why}", file=sys.stderr, flush=True)
            skipped += [name] if name in wanted else []
    print(f"reclaimed {terminal.size(freed)}", flush=True)
    if skipped:
        again = command_line(f"compact {' '.join(skipped)}", arguments.data)
        count = f"{len(skipped)} of {terminal.count(len(wanted), 'node')}"
        raise CommandError(f"could not compact {count}; `{again}` tries again")
    return 0


def _running(known: kv_pb2.Topology) -> list[str]:
    """Return the nodes that are still compacting for an earlier command."""
    responses = admin_rpc.call_all(
        [member.address for member in known.members], "GetCompaction",
        kv_pb2.GetCompactionRequest(), kv_pb2.Compaction.FromString,
        timeout_s=RESPONSE_WAIT_S, cluster_id=known.cluster_id, skips_down=True,
    )  # fmt: skip
    return [
        member.id
        for member in known.members
        if not isinstance(one := responses[member.address], str) and one.state == "running"
    ]


def _compact(cluster_id: bytes, member: kv_pb2.Member, *, is_running: bool) -> int:
    """Compact one node, or wait for its running compaction, and return the bytes freed."""
    began = time.monotonic()
    before = state = _call(cluster_id, member, starts=False)
    if not is_running:
        state = _call(cluster_id, member, starts=True)
    if state.state == "in_memory":
        print(f"{member.id}: nothing to compact, because it runs in memory", flush=True)
        return 0
    with _progress_display(member.id) as show:
        while state.state == "running":
            show(state)
            time.sleep(POLL_S)
            state = _call(cluster_id, member, starts=False)
    if state.state != "done":
        raise _NotCompacted(state.why or "it restarted during the compaction")
    sizes = f"{terminal.size(before.store_bytes)} to {terminal.size(state.store_bytes)}"
    print(f"{member.id}: from {sizes} in {terminal.seconds(time.monotonic() - began)}", flush=True)
    if state.kept_bytes:
        print(
            f"{member.id}: {terminal.size(state.kept_bytes)} of replaced large values remain, "
            "because they may still be needed; they are removed once all nodes are up and have "
            "caught up, and no data is moving or being restored",
            file=sys.stderr,
            flush=True,
        )
    return max(0, before.store_bytes - state.store_bytes)


def _call(cluster_id: bytes, member: kv_pb2.Member, *, starts: bool) -> kv_pb2.Compaction:
    method = "StartCompaction" if starts else "GetCompaction"
    request = kv_pb2.StartCompactionRequest() if starts else kv_pb2.GetCompactionRequest()
    (response,) = admin_rpc.call_all(
        [member.address], method, request, kv_pb2.Compaction.FromString,
        timeout_s=RESPONSE_WAIT_S, cluster_id=cluster_id,
    ).values()  # fmt: skip
    if not isinstance(response, str):
        return response
    if response == admin_rpc.REFUSED:
        raise _NotCompacted("it is down")
    if response == admin_rpc.TIMED_OUT:
        raise _NotCompacted(f"no response within {terminal.seconds(RESPONSE_WAIT_S)}")
    raise _NotCompacted(response)


@contextmanager
def _progress_display(node: str) -> Iterator[Callable[[kv_pb2.Compaction], None]]:
    """Show progress as a bar on a terminal, and as periodic lines otherwise."""
    if terminal.is_terminal(sys.stderr):
        from rich.progress import Progress  # noqa: PLC0415 (slow import, only needed on a terminal)

        with Progress(console=terminal.console(stderr=True), transient=True) as bar:
            task = bar.add_task(f"compacting {node}", total=None)
            yield lambda now: bar.update(
                task, total=now.total_bytes or None, completed=now.done_bytes
            )
        return
    next_at = time.monotonic() + LINE_EVERY_S

    def print_line(now: kv_pb2.Compaction) -> None:
        nonlocal next_at
        if time.monotonic() >= next_at:
            next_at = time.monotonic() + LINE_EVERY_S
            done = f"{terminal.size(now.done_bytes)} of {terminal.size(now.total_bytes)}"
            doing = f"rewrote {done}" if now.total_bytes else "removing replaced large values"
            print(f"compacting {node}: {doing}", file=sys.stderr, flush=True)

    yield print_line
