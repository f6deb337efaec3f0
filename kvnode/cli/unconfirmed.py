"""Warns of the nodes that have not applied a change on which the cluster has agreed.

A change that only adds or moves something is complete without those nodes. A change that revokes
access or deletes data is not, while one of them may still be serving clients.
"""

from __future__ import annotations

import sys

import kvclient
from kvnode.cli.errors import UNCERTAIN
from kvproto.text.formatting import listed


def report(
    result: kvclient.ChangeResult, meanwhile: str = "the old settings may apply there"
) -> None:
    """Name the nodes that have not confirmed a change, and say what holds on them meanwhile."""
    if nodes := result.unconfirmed:
        has, it_reaches = ("has", "it reaches") if len(nodes) == 1 else ("have", "they reach")
        sys.stdout.flush()  # The warning belongs below the line that reports the change.
        print(
            f"kvnode: warning: {listed(nodes)} {has} not confirmed the change. Until {it_reaches} "
            f"the other nodes, {meanwhile}. The change is applied wherever `kvnode status` shows "
            f"epoch {result.epoch} or later",
            file=sys.stderr,
        )


def report_revocation(result: kvclient.ChangeResult, done: str, meanwhile: str) -> int:
    """Print the result of a change that must hold on every node, and return the exit status.

    Args:
        result: The change's result.
        done: The line that reports the change.
        meanwhile: What may hold on a node that has not applied it.
    """
    running = [node for node in result.unconfirmed if node not in result.stopped]
    print(f"{done}, but possibly not yet on {listed(running)}" if running else done)
    report(result, meanwhile)
    return UNCERTAIN if running else 0
