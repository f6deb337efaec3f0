"""`kvnode hints` and `kvnode wait-converged`: show pending hints and wait for convergence.

Every member is listed, however many are down. Progress goes to standard error, and a timeout
reports what is still outstanding. kvclient defines when a cluster has converged.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import kvclient
from kvnode.cli import admin_rpc, terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster import target
from kvnode.cli.cluster.job_warnings import warning_of_failed_jobs
from kvnode.cli.errors import CommandError
from kvnode.reports import ailments
from kvproto import kv_pb2

Ledgers = dict[str, tuple[kvclient.HintLedger, ...] | None]

_LINE_EVERY_S = 5.0
_COLUMNS = ("node", "for", "pending", "bytes", "oldest", "delivered", "dropped", "refused")


# ---- hints -----------------------------------------------------------------------------------


def hints(arguments: Arguments) -> int:
    """Show the hints that each node stores for other nodes."""
    with target.client(arguments) as client:
        ledgers = client.hints()
    if all(kept is None for kept in ledgers.values()):
        raise CommandError("no node responded: the cluster may be overloaded or suspended")
    if arguments.json:
        print(json.dumps({"nodes": _as_json(ledgers)}, indent=2))
        return 0
    now_ms = time.time() * 1000
    rows = [row for node, kept in ledgers.items() for row in _rows(node, kept, now_ms)]
    right = "pending,bytes,oldest,delivered,dropped,refused"
    terminal.table(_COLUMNS, rows, right=right, text="dropped")
    if terminal.is_terminal():
        print(f"\n{_summary(ledgers)}")
    return 0


def _rows(
    node: str, kept: tuple[kvclient.HintLedger, ...] | None, now_ms: float
) -> Iterator[list[str]]:
    if not kept:
        no_owner = "-" if terminal.is_terminal() else "nobody"
        yield [node, "no answer" if kept is None else no_owner, *["-"] * 6]
        return
    for each in kept:
        age_s = max(0.0, now_ms - each.oldest_ms) / 1000
        dropped = ", ".join(f"{count:,} {why}" for why, count in each.dropped.items())
        yield [
            node,
            each.owner,
            terminal.count(each.pending),
            terminal.size(each.bytes),
            terminal.seconds(age_s) if each.oldest_ms else "-",
            terminal.count(each.delivered),
            dropped or "0",
            terminal.count(each.refused),
        ]


def _summary(ledgers: Ledgers) -> str:
    known = [kept for kept in ledgers.values() if kept is not None]
    pending = sum(each.pending for kept in known for each in kept)
    unresponsive = len(ledgers) - len(known)
    unknown = f"; {terminal.count(unresponsive, 'node')} did not answer" if unresponsive else ""
    return f"{terminal.count(pending, 'hint')} pending{unknown}"


def _as_json(ledgers: Ledgers) -> list[dict[str, object]]:
    return [
        {"id": node, "hints": None if kept is None else [_ledger_json(each) for each in kept]}
        for node, kept in ledgers.items()
    ]


def _ledger_json(each: kvclient.HintLedger) -> dict[str, object]:
    return {
        "owner": each.owner,
        "pending": each.pending,
        "bytes": each.bytes,
        "oldest_ms": each.oldest_ms or None,
        "delivered": each.delivered,
        "dropped": dict(each.dropped),
        "refused": each.refused,
    }


# ---- wait-converged --------------------------------------------------------------------------


def wait(arguments: Arguments) -> int:
    """Wait until no hints are pending, every replica has caught up, and all replicas agree."""
    began = time.monotonic()
    with (
        target.client(arguments) as client,
        progress_display() as show_progress,
        warning_of_failed_jobs(arguments),
    ):
        client.wait_converged(arguments.timeout, watch=show_progress)
        took_s, topology = time.monotonic() - began, client.topology
    print(f"converged in {terminal.seconds(took_s)}")
    for warning in (*_short_keyspaces(topology), *_lasting_losses(topology)):
        print(f"kvnode: warning: {warning}", file=sys.stderr)
    return 0


def _short_keyspaces(topology: kvclient.Topology) -> Iterator[str]:
    """Describe the keyspaces that have fewer than n replicas, because too few nodes remain."""
    numbers = {member.number for member in topology.members}
    for name, keyspace in topology.keyspaces.items():
        fewest = min(len(numbers.intersection(walk[: keyspace.n])) for walk in topology.walks)
        if fewest < keyspace.n:
            yield (
                f"keyspace {name} has only {fewest} of its {keyspace.n} replicas until you add "
                "nodes with `kvnode add`"
            )


def _lasting_losses(topology: kvclient.Topology) -> Iterator[str]:
    """Describe the lost votes and the lost data, which only an operator can bring back."""
    answers = admin_rpc.statuses(member.address for member in topology.members).values()
    for each in ailments.describe([x for x in answers if isinstance(x, kv_pb2.Status)]):
        if each.kind in (ailments.LOST_VOTE, ailments.LOST_DATA):
            yield f"{each.what}. {each.todo}"


@contextmanager
def progress_display() -> Iterator[Callable[[kvclient.Convergence], None]]:
    """Show the outstanding work: as a live line on a terminal, and as periodic lines otherwise."""
    if not terminal.is_terminal(sys.stderr):
        yield Lines()
        return
    with terminal.console(stderr=True).status("querying all nodes") as shown:
        yield lambda found: shown.update(str(found))


class Lines:
    """Prints progress as periodic lines, for logs and pipes."""

    def __init__(self, *, every_s: float = _LINE_EVERY_S) -> None:
        self._every_s = every_s
        self._next = time.monotonic() + every_s

    def __call__(self, found: kvclient.Convergence) -> None:
        """Print a line if the interval has passed."""
        if (now := time.monotonic()) >= self._next:
            self._next = now + self._every_s
            print(f"waiting: {found}", file=sys.stderr, flush=True)
