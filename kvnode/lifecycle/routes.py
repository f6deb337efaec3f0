"""Lets `kvnode fault` move a running node's links to a relay and back.

`kvnode up` gives each node a file in KVNODE_ROUTES, which maps peers to the addresses to dial in
place of their own. The node reads it at startup and on SIGURG, and confirms it in a second file.
A process without a handler ignores that signal, so it cannot harm a node that is still starting.

Invariants:
- A node that was started without the variable cannot be rerouted.
- The node does no work for this between signals.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import signal
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvnode.runtime.peers.links import Links

log = logging.getLogger(__name__)

VARIABLE = "KVNODE_ROUTES"
SIGNAL = signal.SIGURG
_RECONNECT_S, _POLL_S = 2.0, 0.01


@dataclass(frozen=True, slots=True)
class RouteFile:
    """The routes that one node should use, and its confirmation of them."""

    path: Path

    def wanted(self) -> dict[str, str]:
        """Return the address to dial for each rerouted peer."""
        try:
            return dict(json.loads(self.path.read_text()))
        except FileNotFoundError:
            return {}

    def request(self, routes: dict[str, str]) -> None:
        """Replace the wanted routes."""
        _replace(self.path, routes)

    def confirm(self, routes: dict[str, str]) -> None:
        """Record that this process uses the routes."""
        _replace(self.path.with_suffix(".used"), {os.getpid(): routes})

    def confirmed(self, pid: int) -> dict[str, str] | None:
        """Return the routes that the process `pid` uses, or None if it has confirmed none."""
        try:
            return dict(json.loads(self.path.with_suffix(".used").read_text())[str(pid)])
        except (FileNotFoundError, KeyError, ValueError):
            return None


def _replace(path: Path, content: object) -> None:
    """Replace a file atomically. It needs no sync, because it matters only while the node runs."""
    path.parent.mkdir(exist_ok=True)
    draft = path.with_name(f"{path.name}.new")
    draft.write_text(json.dumps(content))
    draft.replace(path)


async def follow_routes(links: Links, overrides: dict[str, str]) -> None:
    """Keep the `overrides` of `links` equal to the node's route file, if it has one."""
    if not (path := os.environ.get(VARIABLE)):
        return
    file, loop, is_changed = RouteFile(Path(path)), asyncio.get_running_loop(), asyncio.Event()
    before = signal.signal(SIGNAL, lambda *_: loop.call_soon_threadsafe(is_changed.set))
    try:
        while True:
            try:
                await _reroute(links, overrides, file.wanted())
                file.confirm(overrides)
            except (OSError, ValueError, TypeError) as error:
                log.warning("routes_unconfirmed file=%s why=%s", path, error)
            await is_changed.wait()
            is_changed.clear()
    finally:
        signal.signal(SIGNAL, before)


async def _reroute(links: Links, overrides: dict[str, str], wanted: dict[str, str]) -> None:
    """Apply the routes, and give the links that have moved a moment to reconnect."""
    moved = {name for name, _ in overrides.items() ^ wanted.items()}
    overrides.clear()
    overrides.update(wanted)
    links.reconnect(moved)
    peers = [peer for peer in links.peers.values() if peer.id in moved]
    for _ in range(round(_RECONNECT_S / _POLL_S)):
        if all(peer.is_up and peer.bulk.is_open for peer in peers):
            return
        await asyncio.sleep(_POLL_S)
