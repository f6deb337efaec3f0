"""Manages a cluster on this machine: its directory and the processes of its nodes.

    DIR/cluster.toml   the members and keyspaces          DIR/<id>/          a node's data
    DIR/cluster.key    the cluster's id and key           DIR/<id>/node.log  its log
    DIR/cluster.lock   held while nodes are started       DIR/<id>.pid       its process
    DIR/<id>.err       a node's standard error; that of the previous run is in <id>.err.1
    DIR/.routes/       the peers that each node reaches through the relay of network faults

Invariants:
- A running node is never started twice, even by two concurrent commands.
- A node inherits no descriptors, terminal or session from the command that starts it, so it
  outlives that command.
- Nothing restarts a node automatically.
- A reused pid is never mistaken for a node.
- Running nodes can be found and stopped even if cluster.toml has changed or is invalid.

The pid and error files are outside the data directories, so that a wiped or full data disk does not
hide a running process.
"""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache, cached_property
from pathlib import Path
from typing import TYPE_CHECKING

import kvnode
import kvproto
from kvnode.cli import interrupts
from kvnode.cli.arguments import command_line
from kvnode.cli.cluster import process
from kvnode.cli.cluster.node_files import (
    LINKS_FILE,
    ClusterError,
    InjectedFault,
    LocalNode,
    check_ports,
    exit_reason,
    local_node,
)
from kvnode.cli.cluster.process import Process
from kvnode.cli.errors import UsageError, nearest
from kvnode.core.settings import Limits
from kvnode.lifecycle import routes
from kvnode.runtime.settings import config
from kvnode.runtime.settings.config import ClusterConfig
from kvnode.storage.durable import PRIVATE_FOLDER, make_folder, write_file
from kvproto.process.spawn import spawn_node
from kvproto.text.paths import user_path
from kvproto.transport.ready_probe import READY_TIMEOUT_S, poll_starting
from kvproto.transport.tls import AUTHORITY, TLS

if TYPE_CHECKING:
    from kvnode.cli.cluster.network import Network

CONFIG_FILE = "cluster.toml"
# Without -P, a file such as queue.py in the current directory would replace the standard module.
SERVE = (sys.executable, "-P", "-m", "kvnode.cli.main", "serve")

_START_S = 3.0
"""Seconds to wait for each of many nodes that start together."""
STOP_MARGIN_S = 10.0
"""Seconds that a stopping node gets beyond its graceful shutdown timeout (`drain_ms`) before it is
killed.
"""
KILL_TIMEOUT_S = 10.0
LOCK_TIMEOUT_S = 90.0
_REFUSES_S = 1.5
"""Seconds between status checks of nodes that are not ready yet. If all of them reject requests in
two consecutive checks, the CLI stops waiting.
"""
_REFUSES_PER_NODE_S = 0.3
"""The minimum interval between those checks, in seconds per starting node. New nodes reject
requests until they have reached their peers, which takes longer when many share the CPUs.
"""
_DELAY_S = 5.0
"""Seconds to wait for a node before reporting why it is not ready yet."""
_LOCK_POLL_S = 0.02


_CHILDREN: dict[int, subprocess.Popen[bytes]] = {}
"""The nodes that this process started, by pid, for reaping them and reading their exit status.

Everything else uses the pid files. Entries are never removed, because Popen warns if it is
garbage-collected while a detached node is still running.
"""


class LocalCluster:
    """The cluster that is stored in one directory on this machine."""

    def __init__(self, directory: Path, *, program: Sequence[str] | None = None) -> None:
        """Use the cluster in `directory`. Tests pass `program` to run fake nodes."""
        self.directory = directory
        self._program = SERVE if program is None else program

    @cached_property
    def settings(self) -> ClusterConfig:
        """The settings in cluster.toml. Raises: ConfigError, if the file is invalid."""
        return config.load(self.directory / CONFIG_FILE)

    @property
    def stop_timeout_s(self) -> float:
        """How long a graceful stop may take, given the `drain_ms` that cluster.toml has now."""
        try:
            limits = config.load(self.directory / CONFIG_FILE).limits
        except config.ConfigError:  # Running nodes must be stoppable without a valid file.
            limits = Limits()
        return limits.drain_ms / 1_000 + STOP_MARGIN_S

    @cached_property
    def _members(self) -> config.Members:
        return config.load_members(self.directory / CONFIG_FILE)

    @property
    def certs(self) -> Path | None:
        """The certificate directory, or None if TLS is disabled. Raises ConfigError if cluster.toml
        is invalid.
        """
        folder = self._members.certs
        return None if folder is None else user_path(folder, self.directory)

    @property
    def name(self) -> str:
        """The cluster's name. Raises ConfigError if cluster.toml is invalid."""
        return self._members.name

    @cached_property
    def nodes(self) -> dict[str, LocalNode]:
        """The nodes in cluster.toml, by id. Raises ConfigError if that file is invalid."""
        tls = None if self.certs is None else TLS(self.certs / AUTHORITY)
        return {node.id: local_node(self.directory, node, tls) for node in self._members.nodes}

    @classmethod
    def open(cls, directory: Path, *, program: Sequence[str] | None = None) -> LocalCluster:
        """Return the existing cluster in `directory`. Raises: ClusterError, if there is none."""
        path = directory / CONFIG_FILE
        if directory.exists() and not directory.is_dir():
            raise ClusterError(f"{directory} is a file, not a cluster directory")
        cluster = cls(directory, program=program)
        # A missing cluster.toml is tolerated if nodes are running, so that they can still be
        # stopped.
        if not path.is_file() and not cluster.living():
            up = command_line("up", directory)
            raise ClusterError(
                f"no cluster in {directory}: `{up}` starts one there, or pass --seeds HOST:PORT "
                "to a command that connects to a running cluster"
            )
        return cluster

    @classmethod
    def create(
        cls,
        directory: Path,
        settings: ClusterConfig,
        *,
        text: str | None = None,
        program: Sequence[str] | None = None,
    ) -> LocalCluster:
        """Create a cluster directory with its cluster.toml and cluster.key. No node is started.

        Args:
            directory: The directory. It may exist, but must not hold a cluster.
            settings: The cluster's configuration.
            text: The original text of `settings`, if they came from a file, to keep its comments.
            program: The command that runs a node.
        """
        from kvnode.lifecycle import cluster_key  # noqa: PLC0415 (finding a cluster needs no secrets)

        _make_folder(directory)
        cluster_key.create(directory, [node.id for node in settings.nodes])
        cluster = cls(directory, program=program)
        cluster.describe(config.render(settings) if text is None else text)
        return cluster

    def text(self) -> str:
        """Return the text of cluster.toml."""
        return (self.directory / CONFIG_FILE).read_text("utf-8-sig")

    def describe(self, text: str) -> None:
        """Replace cluster.toml atomically."""
        write_file(self.directory / CONFIG_FILE, text)

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses at which clients reach the nodes."""
        return tuple(node.address for node in self.nodes.values())

    def known(self, ids: Iterable[str]) -> list[str]:
        """Return the ids without repetitions. Raises: UsageError, if one is not a node's."""
        names = [*dict.fromkeys(ids)]
        for name in names:
            if name not in self.nodes:
                have, hint = ", ".join(self.nodes), nearest(name, self.nodes)
                raise UsageError(f"no node {name!r} in this cluster ({have}){hint}")
        return names

    def pids(self) -> dict[str, int | None]:
        """Return the pid of each node, or None for a node that is not running."""
        _reap()
        living = {name: node.process() for name, node in self.nodes.items()}
        return {name: None if one is None else one.pid for name, one in living.items()}

    def running(self) -> tuple[str, ...]:
        """Return the ids of the running nodes."""
        return tuple(name for name, pid in self.pids().items() if pid is not None)

    def living(self) -> dict[str, Process]:
        """Return the running processes by node id, including nodes no longer in cluster.toml."""
        _reap()
        found = {file.stem: process.read(file) for file in sorted(self._pid_files())}
        return {name: one for name, one in found.items() if one is not None}

    def is_copy(self) -> bool:
        """Return whether nodes have used this directory before, but none is running from it now.

        If the cluster responds nevertheless, it runs from another directory and this one is a copy.
        """
        from kvnode.storage.data_directory import is_in_use  # noqa: PLC0415 (slow import, seldom needed)

        if self.living():
            return False
        # Nodes that `kvnode serve` or the test kit has started have no pid files.
        uses = {is_in_use(node.folder) for node in self.nodes.values()}
        return False in uses and True not in uses

    def _pid_files(self) -> list[Path]:
        # Other programs may have pid files in the same directory.
        return [file for file in self.directory.glob("*.pid") if process.noted(file) is not None]

    def exit_status(self, pid: int) -> int | None:
        """Return the exit status of a node that this process started, or None if it is unknown."""
        child = _CHILDREN.get(pid)
        return None if child is None else child.poll()

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Prevent other commands from starting or stopping nodes while the block runs."""
        with (self.directory / "cluster.lock").open("a") as held:
            _locked(held.fileno(), self.directory, LOCK_TIMEOUT_S + self.stop_timeout_s)
            yield

    def links(self) -> Network:
        """Return the simulated links between the nodes. Hold the lock to change them."""
        from kvnode.cli.cluster.network import Network  # noqa: PLC0415 (slow import)

        return Network(self.directory, self._members.nodes, self.running())

    def faults(self) -> list[InjectedFault]:
        """Return the pauses and network faults that are in effect."""
        paused = [name for name, one in self.living().items() if one.is_suspended()]
        pauses = [InjectedFault("pause", [name], f"{name} is paused") for name in paused]
        return pauses + (self.links().faults() if self.has_relay else [])

    def stop_idle_relay(self) -> None:
        """Stop the relay, if there is one and no node is running."""
        if self.has_relay and not self.living():
            from kvclient.testing.links import DetachedLinks  # noqa: PLC0415 (slow import)

            DetachedLinks(self.directory).close()

    @property
    def has_relay(self) -> bool:
        """Whether some links between the nodes lead through a relay."""
        return (self.directory / LINKS_FILE).exists()

    def start(self, ids: Iterable[str]) -> tuple[str, ...]:
        """Start the given nodes that are not running, and return their ids without waiting.

        Raises:
            ClusterError: A port is in use. No node has been started.
            ConfigError: cluster.toml is invalid.
        """
        config.load(self.directory / CONFIG_FILE)
        with self.lock():
            running = self.running()
            missing = [self.nodes[name] for name in ids if name not in running]
            for node in missing:
                check_ports(node)
            if self.has_relay:
                self.links().apply()
            for node in missing:
                if not self.has_relay:
                    node.routes.path.unlink(missing_ok=True)
                # Do not stop between starting a node and writing its pid file.
                with interrupts.deferred():
                    self._spawn(node)
        return tuple(node.id for node in missing)

    def wait_ready(
        self,
        ids: Iterable[str],
        *,
        timeout_s: float | None = None,
        on_ready: Callable[[str], None] = lambda name: None,
        on_delay: Callable[[str, str], None] = lambda name, why: None,
    ) -> dict[str, str]:
        """Wait until each node serves or is dead; return the problem of each node that failed.

        The wait ends early if all remaining nodes have started but keep rejecting requests.
        By default it lasts `READY_TIMEOUT_S`, or longer if many nodes share this machine's CPUs.
        That time begins again whenever a refill advances. If a node takes long, `on_delay` is
        called every few seconds with its id and its reason, unless the reason is unchanged.
        """
        waiting = [self.nodes[name] for name in ids]
        if timeout_s is None:
            timeout_s = max(READY_TIMEOUT_S, _START_S * len(waiting))
        failed: dict[str, str] = {}
        check_s = max(_REFUSES_S, _REFUSES_PER_NODE_S * len(waiting))
        next_poll, refused = time.monotonic() + check_s, False
        report_at = time.monotonic() + _DELAY_S
        report_once = cache(on_delay)
        for responses in poll_starting(waiting, LocalNode.probe, timeout_s):
            if is_report_due := time.monotonic() >= report_at:
                report_at = time.monotonic() + _DELAY_S
            for node, response in responses.items():
                is_serving, why, _ = response or (False, "", 0)
                if why and is_report_due and not is_serving:
                    report_once(node.id, why)
                if is_serving or self._has_exited(node, failed):
                    waiting.remove(node)
                    if node.id not in failed:
                        on_ready(node.id)
            if waiting and time.monotonic() >= next_poll:
                reasons = self._refusals(waiting)
                if refused and len(reasons) == len(waiting):
                    return failed | reasons
                next_poll, refused = time.monotonic() + check_s, len(reasons) == len(waiting)
        for node in waiting:
            why = node.why_not_ready() or "no response"
            failed[node.id] = f"not ready after {timeout_s:.0f} s: {why}; see {node.log}"
        return failed | self._refusals(waiting)

    def wake(self, ids: Iterable[str]) -> tuple[str, ...]:
        """Resume the given nodes that are suspended (by SIGSTOP), and return their ids."""
        living = {name: self.nodes[name].process() for name in ids}
        halted = {
            name: one for name, one in living.items() if one is not None and one.is_suspended()
        }
        for one in halted.values():
            one.send(signal.SIGCONT)
        return tuple(halted)

    def signal(self, name: str, number: int) -> int | None:
        """Send a signal to a node; return its pid, or None if it does not run."""
        running = self.nodes[name].process()
        return running.pid if running is not None and running.send(number) else None

    def stop(self, ids: Iterable[str] | None = None, *, timeout_s: float | None = None) -> int:
        """Stop nodes gracefully and concurrently; return how many had to be killed.

        Args:
            ids: The nodes to stop. Defaults to all running nodes. A suspended node is resumed so
                that it can handle the signal.
            timeout_s: The time after which nodes are killed. Defaults to `stop_timeout_s`.
        """
        timeout_s = self.stop_timeout_s if timeout_s is None else timeout_s
        files = self._pid_files() if ids is None else [self.nodes[name].pid_file for name in ids]
        living = [one for one in map(process.read, files) if one is not None]
        for number in (signal.SIGTERM, signal.SIGCONT):
            for one in living:
                one.send(number)
        late = self._left(living, timeout_s)
        for one in late:
            one.send(signal.SIGKILL)
        self._left(late, KILL_TIMEOUT_S)
        for file in files:
            file.unlink(missing_ok=True)
        self.stop_idle_relay()
        return len(late)

    def _left(self, living: Sequence[Process], timeout_s: float) -> list[Process]:
        """Wait up to `timeout_s` for the processes to exit, and return those that have not."""
        deadline = time.monotonic() + timeout_s
        left = [one for one in living if not one.wait(max(0.0, deadline - time.monotonic()))]
        _reap()
        return left

    def _has_exited(self, node: LocalNode, failed: dict[str, str]) -> bool:
        _reap()
        if node.process() is None:
            failed[node.id] = exit_reason(node)
        return node.id in failed

    def _refusals(self, nodes: Sequence[LocalNode]) -> dict[str, str]:
        """Return the nodes that have started but reject all requests, each with its reason."""
        from kvnode.cli import admin_rpc  # noqa: PLC0415 (slow import, seldom needed)

        tls = None if self.certs is None else TLS.of(self.certs)
        if tls is not None:
            try:
                tls.context()
            # Skip this check if the admin certificate is unusable, since starting nodes does not
            # need it.
            except (OSError, ValueError):
                return {}
        responses = admin_rpc.statuses([node.address for node in nodes], tls=tls)
        statuses = {node.id: responses[node.address] for node in nodes}
        return {
            name: f"rejects all requests: {status.why}"
            for name, status in statuses.items()
            if not isinstance(status, str) and status.node == name and status.state == "refusing"
        }

    def _spawn(self, node: LocalNode) -> None:
        _make_folder(node.folder)
        try:
            child = self._run(node)
            try:
                started = process.observed(child.pid)
                # None means that the node exited immediately, which `wait_ready` reports.
                if started is not None:
                    process.write(node.pid_file, started)
            except BaseException:
                child.kill()  # Without a pid file, no command could find it again.
                raise
        except OSError as error:
            raise ClusterError(f"{node.id} cannot be started: {error}") from error

    def _run(self, node: LocalNode) -> subprocess.Popen[bytes]:
        configuration = self.directory / CONFIG_FILE
        arguments = ["--node", node.id, "--config", str(configuration), "--data", str(node.folder)]
        with suppress(FileNotFoundError):
            node.stderr_file.replace(f"{node.stderr_file}.1")
        environment = _environment() | {routes.VARIABLE: str(node.routes.path)}
        child = spawn_node([*self._program, *arguments], environment, node.stderr_file)
        _CHILDREN[child.pid] = child
        return child


def _reap() -> None:
    for child in _CHILDREN.values():
        child.poll()


def _make_folder(path: Path) -> None:
    try:
        make_folder(path, mode=PRIVATE_FOLDER)
    except (FileExistsError, NotADirectoryError) as error:
        raise ClusterError(f"{path} is a file, not a directory") from error
    except OSError as error:
        raise ClusterError(f"cannot create the directory {path}: {error.strerror}") from error


def _locked(descriptor: int, directory: Path, timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() > deadline:
                text = (
                    "timed out waiting for another kvnode command that is starting or stopping "
                    f"nodes in {directory}"
                )
                raise ClusterError(text) from None
            time.sleep(_LOCK_POLL_S)
        else:
            return


def _environment() -> dict[str, str]:
    """Return a node's environment, with a PYTHONPATH that also works in a source checkout."""
    roots = [str(Path(module.__path__[0]).parent) for module in (kvnode, kvproto)]
    inherited = os.environ.get("PYTHONPATH")
    path = dict.fromkeys([*roots, *([inherited] if inherited else [])])
    return {**os.environ, "PYTHONPATH": os.pathsep.join(path)}
