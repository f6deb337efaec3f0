"""How `kvnode up`, `start` and `restart` wait for nodes.

They wait until each node serves requests, whether or not it was already running. To be *ready*, a
node must also have caught up, which can take hours or need nodes that are down. The commands
therefore wait only briefly for that, and then succeed with a warning.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from kvnode.cli.cluster.local import LocalCluster
from kvnode.cli.cluster.node_files import exit_reason

REJOIN_S = 3.0
_LINK_S = 0.03
"""Seconds to wait for each link between many nodes that start together."""
_POLL_S = 0.02
"""The pause between two checks, for each node that is not ready."""


@dataclass(frozen=True, slots=True)
class StartOutcome:
    """The nodes that do not serve, and those that serve but are not ready, with their reasons."""

    failed: dict[str, str]
    rejoining: dict[str, str]

    def warn(self) -> None:
        """Print each node's reason on standard error."""
        for name, why in self.failed.items():
            print(f"kvnode: {name} {why}", file=sys.stderr)
        for name, why in self.rejoining.items():
            print(f"kvnode: do not stop another node until {name} is ready: {why}", file=sys.stderr)


def wait_started(
    cluster: LocalCluster,
    names: Iterable[str],
    on_state: Callable[[str, str], None],
    on_delay: Callable[[str, str], None] = lambda name, why: None,
) -> StartOutcome:
    """Wait for nodes, and call `on_state` once for each, with "ready", "serving" or "down".

    `on_delay` receives the id and the reason of a node that is slow to serve.
    """
    rejoining: dict[str, str] = {}

    def check(name: str) -> None:
        if (why := cluster.nodes[name].why_not_ready()) == "":
            rejoining.pop(name, None)
            on_state(name, "ready")
        else:
            rejoining[name] = why or rejoining.get(name, "it does not respond")

    failed = cluster.wait_ready(names, on_ready=check, on_delay=on_delay)
    deadline = time.monotonic() + max(REJOIN_S, _LINK_S * len(rejoining) ** 2)
    while rejoining and time.monotonic() < deadline:
        time.sleep(_POLL_S * len(rejoining))
        for name in [*rejoining]:
            check(name)
    for name in [*rejoining]:
        if cluster.nodes[name].process() is None:
            del rejoining[name]
            failed[name] = exit_reason(cluster.nodes[name])
    for name in (*rejoining, *failed):
        on_state(name, "down" if name in failed else "serving")
    return StartOutcome(failed, rejoining)


def warn_of_ignored_settings(cluster: LocalCluster) -> None:
    """Print the settings in cluster.toml that the running cluster ignores."""
    from kvnode.cli.cluster import config_file  # noqa: PLC0415 (slow import, so start nodes first)

    config_file.warn_of_ignored_settings(cluster)
