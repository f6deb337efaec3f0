"""Starts, stops and damages a test cluster's nodes, and changes its members."""

from __future__ import annotations

import random
from pathlib import Path
from signal import SIGKILL, SIGTERM

from kvclient.testing import changing
from kvclient.testing._cluster.network import ClusterNetwork
from kvclient.testing._real_time import await_in_real_time, run_in_real_time
from kvclient.testing.awaitables import awaitable
from kvclient.testing.corruption import PATTERNS, FileKind, flip_bit
from kvclient.testing.files import (
    KitError,
)
from kvclient.testing.process import END_S
from kvproto.process.real_time import monotonic
from kvproto.transport.ready_probe import READY_TIMEOUT_S

READY_S = READY_TIMEOUT_S
_CATCH_UP_S = 10.0
_ENDINGS = (SIGKILL, SIGTERM)


class ClusterProcesses(ClusterNetwork):
    """The methods of `Cluster` that control the nodes' processes."""

    def start(self, *names: str, timeout_s: float = READY_S) -> None:
        """Start nodes, and wait until they are ready. Nodes that have left the cluster are skipped.

        The call waits until the nodes serve requests. Unless a node is down, paused or cut off, it
        then gives them up to ten seconds to catch up, so that the next fault is the only one.

        Args:
            *names: The nodes to start. The default is all initial nodes that are not running.
            timeout_s: The maximum time to wait for each node.

        Raises:
            KitError: A named node is already running, or a node is not ready in time, or it exits.
                In the last case the message includes the end of its log.
        """
        for name in names:
            if self.pid(name) is not None:
                raise KitError(f"{name} is already running")
        self.revive(*(names or self.ids), timeout_s=timeout_s)
        members = [node for node in self._nodes.values() if node.standing == "inside"]
        if not self._relay.cut_flows and all(node.pid and not node.is_paused for node in members):
            deadline = monotonic() + _CATCH_UP_S
            for name in names or self.ids:
                self._node(name).wait_caught_up(deadline)

    def revive(self, *names: str, timeout_s: float = READY_S) -> None:
        """Like `start`, but skip running nodes, and wait only until they serve. It is thread-safe.

        Args:
            *names: The nodes to start.
            timeout_s: The maximum time to wait for each node.

        Raises:
            KitError: A node exits, or is not ready in time.
        """
        nodes = [self._node(name) for name in names]
        for node in nodes:
            if (pid := node.revive()) is not None:
                self._relay.watch(pid)
        for node in nodes:
            node.wait_ready(timeout_s)

    def kill(self, *names: str, signal: int = SIGKILL) -> None:
        """Send a signal to nodes. After SIGKILL or SIGTERM, wait until they have exited.

        Args:
            *names: The nodes to signal.
            signal: The signal to send.

        Raises:
            KitError: A node is not running, or does not exit in time.
        """
        nodes = [self._node(name) for name in names]
        pids = [node.pid for node in nodes]
        for node in nodes:
            node.signal(signal)
        for node, pid in zip(nodes, pids, strict=True) if signal in _ENDINGS else ():
            end_s = END_S + self._limit_s("drain_ms", 0) if signal == SIGTERM else END_S
            if not node.wait(end_s):
                raise KitError(f"{node.files.id} is still running {end_s} s after signal {signal}")
            if pid is not None:
                self._relay.forget(pid)

    def restart(self, *names: str) -> None:
        """Stop nodes gracefully, start them again, and wait until they are ready.

        Args:
            *names: The nodes to restart.

        Raises:
            KitError: A node is not running, or does not stop or start in time.
        """
        self.kill(*names, signal=SIGTERM)
        self.start(*names)

    def pause(self, *names: str) -> None:
        """Suspend nodes with SIGSTOP, as if their machines hung. Their connections stay open.

        Args:
            *names: The nodes to pause.

        Raises:
            KitError: A node is not running, or does not stop in time.
        """
        for name in names:
            self._node(name).pause()

    def resume(self, *names: str) -> None:
        """Resume paused nodes.

        Args:
            *names: The nodes to resume. The default is all paused nodes.

        Raises:
            KitError: A node is not running.
        """
        halted = [name for name, node in self._nodes.items() if node.is_paused]
        for name in names or halted:
            self._node(name).resume()

    def wipe(self, *names: str) -> None:
        """Kill nodes and delete their data, but not their logs. `start` restarts them empty.

        Args:
            *names: The nodes to wipe. They do not have to be running.
        """
        self.kill(*(name for name in names if self._node(name).pid is not None))
        for name in names:
            self.node(name).wipe()

    def corrupt(self, *names: str, kind: FileKind = "data", seed: int = 0) -> list[Path]:
        """Flip one random bit in each node's store, as a failing disk does.

        The nodes that are running stop for that, and then start again. A node notices the damage
        when it reads that place, and then restarts to repair its store.

        Args:
            *names: The nodes to damage.
            kind: The kind of file: `table` for keys and small values, `blob` for large values,
                `data` for either, `log` for the write-ahead log of a node that has crashed, or
                `manifest` for the list of the store's files.
            seed: Determines the bits, together with the nodes' names and the sizes of their files.

        Returns:
            The damaged file of each node.

        Raises:
            KitError: A node has no file of this kind, as when it runs in memory.
            ValueError: The kind is unknown.
        """
        if kind not in PATTERNS:
            raise ValueError(f"kind must be one of {', '.join(PATTERNS)}, got {kind!r}")
        running = [name for name in names if self._node(name).pid is not None]
        if any(self.node(name).folder.joinpath("memory-state").exists() for name in names):
            raise KitError("a node in memory has no store to corrupt")
        # Only an orderly stop moves the latest writes from the log into the data files.
        self.kill(*running, signal=SIGKILL if kind == "log" else SIGTERM)
        try:
            return [flip_bit(self.node(x), kind, random.Random(f"{seed} {x}")) for x in names]
        finally:
            if running:
                self.start(*running)

    def change(self, wanted: str, timeout_s: float = changing.CHANGE_S) -> None:
        """Change the cluster's membership, and wait until the change is complete.

        A joining node starts empty. The call returns when joining nodes own their partitions,
        leaving nodes have exited, and a new weight or rack has moved its replicas.

        Args:
            wanted: The change, such as `add n6`, `remove n2`, `replace n2 n6`, `set n2 --weight 2`
                or `regroup`. Use the `newcomers` argument of `Cluster` to have nodes to add.
            timeout_s: The timeout for the whole change.

        Raises:
            KitError: The change is invalid, was cancelled or timed out, or a joining node crashed.
        """
        run_in_real_time(self._change(wanted, timeout_s))

    async def async_change(self, wanted: str, timeout_s: float = changing.CHANGE_S) -> None:
        """The async version of `change`, with the same arguments and errors."""
        await await_in_real_time(self._change(wanted, timeout_s))

    async def _change(self, wanted: str, timeout_s: float) -> None:
        topology = await changing.change(self._nodes, self._relay.watch, wanted, timeout_s)
        if self._region_of:
            self._region_of = {member.id: member.region for member in topology.members}
            self._apply_delays()

    async_start = awaitable(start)
    async_revive = awaitable(revive)
    async_kill = awaitable(kill)
    async_restart = awaitable(restart)
    async_pause = awaitable(pause)
    async_wipe = awaitable(wipe)
