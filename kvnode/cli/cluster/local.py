"""A cluster on this machine: its folder, and the processes of its nodes.

    DIR/cluster.toml   the members and keyspaces          DIR/<id>/          a node's data
    DIR/cluster.key    the cluster's id and key           DIR/<id>/node.log  its log
    DIR/cluster.lock   held while nodes are started       DIR/<id>.pid       its process
                                                          DIR/<id>.err       what that complains of

Laws: a node that runs is never started twice, also by two commands at once; a node inherits
nothing from the command that starts it, neither descriptors nor terminal nor session, so that it
outlives it; nothing restarts a node by itself; a pid is never mistaken for another process; what
runs is found and stopped whatever cluster.toml has become since.
The pid files stand beside the nodes' folders, not in them, so that a wiped or full disk hides no
running process; so do the complaints (standard error), those of the last two lives. Held by
tests/unit/cli/cluster/test_local.py. Leaves out all words and pictures: the commands are in
kvnode/cli/cluster/up.py, and tests use this module as it is.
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
from functools import cached_property
from pathlib import Path

import kvnode
import kvproto
from kvnode.cli import interrupts
from kvnode.cli.arguments import spelled
from kvnode.cli.cluster import process
from kvnode.cli.cluster.place import ClusterError, LocalNode, check_ports, last_words, placed
from kvnode.cli.cluster.process import Process
from kvnode.core.settings import Limits
from kvnode.runtime.settings import config
from kvnode.runtime.settings.config import ClusterConfig
from kvnode.storage.durable import make_folder, write_file
from kvproto.tls import AUTHORITY, TLS

CONFIG_FILE = "cluster.toml"
SERVE = (sys.executable, "-m", "kvnode.cli.main", "serve")

READY_TIMEOUT_S = 60.0
"""A node that recovers a large log or exchanges first takes its time; past this we say so."""
STOP_MARGIN_S = 10.0
"""The time that a stopping node gets in addition to `drain_ms`, before it is killed."""
KILL_TIMEOUT_S = 10.0
LOCK_TIMEOUT_S = 90.0
_REFUSES_S = 1.5
"""Between two looks at nodes that do not get ready: whoever refuses at both will not soon do."""
_READY_POLL_S = 0.02


_CHILDREN: dict[int, subprocess.Popen[bytes]] = {}
"""Nodes that this process started: to reap them, and to tell how they ended. Everything else goes
by the pid files. Kept for good: a detached node is to outlive the object, without a warning."""


class LocalCluster:
    """The cluster of one folder."""

    def __init__(self, directory: Path, *, program: Sequence[str] | None = None) -> None:
        """Look at the cluster of `directory`; `program` serves a node (tests pass their own)."""
        self.directory = directory
        self._program = SERVE if program is None else program

    @cached_property
    def settings(self) -> ClusterConfig:
        """What its cluster.toml says. Raises: ConfigError, if no node would start with it."""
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
        """The folder of its certificates; None: it speaks no TLS. Raises: ConfigError."""
        folder = self._members.certs
        return None if folder is None else self.directory / folder

    @property
    def name(self) -> str:
        """What it is called. Raises: ConfigError."""
        return self._members.name

    @cached_property
    def nodes(self) -> dict[str, LocalNode]:
        """The nodes that its cluster.toml names. Raises: ConfigError."""
        tls = None if self.certs is None else TLS(self.certs / AUTHORITY)
        return {node.id: placed(self.directory, node, tls) for node in self._members.nodes}

    @classmethod
    def open(cls, directory: Path, *, program: Sequence[str] | None = None) -> LocalCluster:
        """Return the cluster that lives in `directory`.

        Raises: ClusterError, if there is none.
        """
        path = directory / CONFIG_FILE
        if directory.exists() and not directory.is_dir():
            raise ClusterError(f"{directory} is a file, not a cluster's folder")
        cluster = cls(directory, program=program)
        if not path.is_file() and not cluster.living():  # what runs can be stopped without the file
            up = spelled("up", directory)
            raise ClusterError(f"no cluster in {directory}: `{up}` starts one there")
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
        """Make a new cluster's folder with its configuration and its key; nothing runs yet.

        Args:
            directory: where; it may exist, without a cluster in it.
            settings: what the cluster is to be.
            text: the cluster.toml to write, if `settings` were read from one: with its comments.
            program: what serves a node.
        """
        from kvnode.runtime.lifecycle import cluster_key  # noqa: PLC0415 (finding a cluster needs no secrets)

        _make_folder(directory)
        cluster_key.create(directory, [node.id for node in settings.nodes])
        cluster = cls(directory, program=program)
        cluster.describe(config.render(settings) if text is None else text)
        return cluster

    def text(self) -> str:
        """Return its cluster.toml as it is written."""
        return (self.directory / CONFIG_FILE).read_text("utf-8-sig")

    def describe(self, text: str) -> None:
        """Write its cluster.toml, as a whole or not at all."""
        write_file(self.directory / CONFIG_FILE, text)

    @property
    def addresses(self) -> tuple[str, ...]:
        """Where clients can reach the nodes."""
        return tuple(node.address for node in self.nodes.values())

    def pids(self) -> dict[str, int | None]:
        """Return the pid of each node; None for one that does not run."""
        _reap()
        living = {name: node.process() for name, node in self.nodes.items()}
        return {name: None if one is None else one.pid for name, one in living.items()}

    def running(self) -> tuple[str, ...]:
        """Return the ids of the nodes whose processes live."""
        return tuple(name for name, pid in self.pids().items() if pid is not None)

    def living(self) -> dict[str, Process]:
        """Return what runs here, by id: also nodes that cluster.toml no longer names."""
        _reap()
        found = {file.stem: process.read(file) for file in sorted(self._pid_files())}
        return {name: one for name, one in found.items() if one is not None}

    def is_copy(self) -> bool:
        """Say whether somebody who answers for this cluster lives in another folder, of which this
        one is a copy: nodes have lived in this one, and none does."""
        from kvnode.storage.data_directory import is_left  # noqa: PLC0415 (slow, and seldom needed)

        return not self.living() and any(is_left(node.folder) for node in self.nodes.values())

    def _pid_files(self) -> list[Path]:
        # Other programs may keep theirs in the same folder.
        return [file for file in self.directory.glob("*.pid") if process.noted(file) is not None]

    def exit_status(self, pid: int) -> int | None:
        """Return how a node that this process started ended: 0, 3 or -9; None if unknown."""
        child = _CHILDREN.get(pid)
        return None if child is None else child.poll()

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Keep other commands from starting or stopping nodes here meanwhile."""
        with (self.directory / "cluster.lock").open("a") as held:
            _locked(held.fileno(), self.directory, LOCK_TIMEOUT_S + self.stop_timeout_s)
            yield

    def start(self, ids: Iterable[str]) -> tuple[str, ...]:
        """Start those of `ids` that do not run; return them. They are not ready yet.

        Raises: ClusterError, before any is started, when a port is taken; ConfigError, when each of
        them would refuse its cluster.toml.
        """
        config.load(self.directory / CONFIG_FILE)
        with self.lock():
            running = self.running()
            missing = [self.nodes[name] for name in ids if name not in running]
            for node in missing:
                check_ports(node)
            for node in missing:
                with interrupts.deferred():  # A node without a pid file could not be stopped.
                    self._spawn(node)
        return tuple(node.id for node in missing)

    def wait_ready(
        self,
        ids: Iterable[str],
        *,
        timeout_s: float = READY_TIMEOUT_S,
        on_ready: Callable[[str], None] = lambda name: None,
    ) -> dict[str, str]:
        """Wait until each is ready or dead; return what went wrong, by node: empty when nothing.

        Not for nodes that have started and refuse every request, once only such are left.
        """
        waiting = [self.nodes[name] for name in ids]
        failed: dict[str, str] = {}
        deadline = time.monotonic() + timeout_s
        look_at, refused = time.monotonic() + _REFUSES_S, False
        while waiting and time.monotonic() < deadline:
            for node in tuple(waiting):
                if self._is_settled(node, failed):
                    waiting.remove(node)
                    if node.id not in failed:
                        on_ready(node.id)
            if waiting:
                time.sleep(_READY_POLL_S)
            if waiting and time.monotonic() >= look_at:
                whys = self._refusals(waiting)
                if refused and len(whys) == len(waiting):
                    return failed | whys
                look_at, refused = time.monotonic() + _REFUSES_S, len(whys) == len(waiting)
        for node in waiting:
            why = node.why_not_ready() or "it says nothing"
            failed[node.id] = f"not ready after {timeout_s:.0f} s: {why}; see {node.log}"
        return failed | self._refusals(waiting)

    def wake(self, ids: Iterable[str]) -> tuple[str, ...]:
        """Let those of `ids` go on that were halted, as by SIGSTOP; return them."""
        living = {name: self.nodes[name].process() for name in ids}
        halted = {name: one for name, one in living.items() if one is not None and one.is_halted()}
        for one in halted.values():
            one.send(signal.SIGCONT)
        return tuple(halted)

    def signal(self, name: str, number: int) -> int | None:
        """Send a signal to a node; return its pid, or None if it does not run."""
        running = self.nodes[name].process()
        return running.pid if running is not None and running.send(number) else None

    def stop(self, ids: Iterable[str] | None = None, *, timeout_s: float | None = None) -> int:
        """Stop nodes gracefully, all at once; return how many had to be killed. None: all that run.

        A node that was halted by SIGSTOP is woken, since otherwise it could not obey. Nodes are
        killed after `timeout_s`, which defaults to `stop_timeout_s`.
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
        return len(late)

    def _left(self, living: Sequence[Process], timeout_s: float) -> list[Process]:
        """Return those that have not ended `timeout_s` from now."""
        deadline = time.monotonic() + timeout_s
        left = [one for one in living if not one.wait(max(0.0, deadline - time.monotonic()))]
        _reap()
        return left

    def _is_settled(self, node: LocalNode, failed: dict[str, str]) -> bool:
        if node.why_not_ready() == "":
            return True
        _reap()
        if node.process() is None:
            failed[node.id] = last_words(node)
        return node.id in failed

    def _refusals(self, nodes: Sequence[LocalNode]) -> dict[str, str]:
        """Return which of these have started and serve nobody all the same, and why."""
        from kvnode.cli import ask  # noqa: PLC0415 (slow, and seldom needed)

        tls = None if self.certs is None else TLS.of(self.certs)
        if tls is not None:
            try:
                tls.context()
            except (OSError, ValueError):  # Starting nodes does not need the administrator's files.
                return {}
        said = ask.statuses([node.address for node in nodes], tls=tls)
        statuses = {node.id: said[node.address] for node in nodes}
        return {
            name: f"refuses every request: {status.why}"
            for name, status in statuses.items()
            if not isinstance(status, str) and status.node == name and status.state == "refusing"
        }

    def _spawn(self, node: LocalNode) -> None:
        _make_folder(node.folder)
        try:
            child = self._run(node)
            try:
                started = process.observed(child.pid)
                if started is not None:  # None: it died at once, which wait_ready will tell
                    process.write(node.pid_file, started)
            except BaseException:
                child.kill()  # without that file nobody would find it again
                raise
        except OSError as error:
            raise ClusterError(f"{node.id} cannot be started: {error}") from error

    def _run(self, node: LocalNode) -> subprocess.Popen[bytes]:
        configuration = self.directory / CONFIG_FILE
        arguments = ["--node", node.id, "--config", str(configuration), "--data", str(node.folder)]
        with suppress(FileNotFoundError):
            node.complaints.replace(f"{node.complaints}.1")
        with node.complaints.open("wb") as complaints:
            child = subprocess.Popen(
                [*self._program, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,  # its log: that is in a file of its own
                stderr=complaints,
                start_new_session=True,
                env=_environment(),
            )
        _CHILDREN[child.pid] = child
        return child


def _reap() -> None:
    for child in _CHILDREN.values():
        child.poll()


def _make_folder(path: Path) -> None:
    try:
        make_folder(path)
    except (FileExistsError, NotADirectoryError) as error:
        raise ClusterError(f"{path} is a file, not a folder") from error
    except OSError as error:
        raise ClusterError(f"cannot make the folder {path}: {error.strerror}") from error


def _locked(descriptor: int, directory: Path, timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() > deadline:
                text = f"another kvnode command has been starting nodes in {directory} for long"
                raise ClusterError(text) from None
            time.sleep(_READY_POLL_S)
        else:
            return


def _environment() -> dict[str, str]:
    """Return our environment, with what we import ourselves on the path: a checkout works too."""
    roots = [str(Path(module.__path__[0]).parent) for module in (kvnode, kvproto)]
    inherited = os.environ.get("PYTHONPATH")
    path = dict.fromkeys([*roots, *([inherited] if inherited else [])])
    return {**os.environ, "PYTHONPATH": os.pathsep.join(path)}
