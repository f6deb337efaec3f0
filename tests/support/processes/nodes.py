"""Runs clusters of real node processes for tests, and waits for conditions on them.

Invariants:
- No two clusters on a machine share a port, even after their nodes have died.
- A wait polls its condition, and fails the test at a deadline.
- Every process that was started is killed by pid, whatever the test's outcome.

The nodes are started by the product's own launcher, with its pid files, which tests the launcher
too. kvclient.testing must not depend on that launcher. Use its cluster for tests that cut or slow
links, or skew clocks.
"""

from __future__ import annotations

import http.client
import os
import re
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

import grpc

import kvclient
from kvclient.testing.ports import Ports
from kvnode.cli.cluster.local import LocalCluster
from kvnode.cli.cluster.node_files import LocalNode
from kvnode.lifecycle.cluster_key import ClusterKey, load
from kvnode.runtime.settings import config
from kvproto import kv_pb2

_Answer = TypeVar("_Answer")

NO_SUSPICION = "\n[limits]\nfailover_ms = 10000\nsilence_ms = 20000\n"
"""Settings with which no node suspects another. A dead node is still detected. They hide how nodes
treat a pause, so each test that uses them says why a single suspicion would change its result.
"""
PATIENT_CLIENT = kvclient.Bounds(
    silence_ms=60_000, hedge_share=0, hedge_burst=0, last_attempt_ms=1_000
)
"""Bounds with which a client has one attempt of an operation in flight, and starts none in the last
second. A refused write then does not become uncertain because the machine is busy.
"""
KVNODE = (sys.executable, "-m", "kvnode.cli.main")
_PROGRESS = re.compile(
    r"^((loaded|verified|saved|restored|imported|exported|counted|checked) [\d,]+( of [\d,]+)? "
    r"(files|rows|keys)(, [\d.,]+ \w+)?|kvnode: waiting for \S+: .*)\n",
    re.MULTILINE,
)
_KEPT: deque[Ports] = deque()
_MOST_KEPT = 100
_POLL_S, _LONGEST_POLL_S = 0.01, 0.1
"""Bounds of the polling interval, which is a tenth of the time waited so far. It grows because each
poll also costs the nodes work.
"""


def until(question: Callable[[], _Answer], *, within_s: float = 60.0, what: str = "it") -> _Answer:
    """Poll until `question` returns a true value, and return it. Fail after `within_s` seconds."""
    began = time.monotonic()
    while not (answer := question()):
        waited_s = time.monotonic() - began
        assert waited_s < within_s, f"{what} did not happen within {within_s} s"
        time.sleep(min(max(_POLL_S, waited_s / 10), _LONGEST_POLL_S))
    return answer


def wait_for_topology(db: kvclient.Client) -> None:
    """Wait until all members, which must be running, have the newest topology that any of them has.

    A change of keyspaces or users returns as soon as one node has applied it. Until the others
    have too, another client or a command can still meet the old state.
    """

    def is_everywhere() -> bool:
        epochs = {status.epoch if status else 0 for status in db.status().values()}
        return len(epochs) == 1 and min(epochs) >= db.topology.epoch

    until(is_everywhere, what="all nodes applying the newest topology")


def free_base(count: int) -> int:
    """Return the first of `count` adjacent free ports, reserved for the next 100 calls."""
    _KEPT.append(Ports(count))
    if len(_KEPT) > _MOST_KEPT:
        _KEPT.popleft().close()
    return _KEPT[-1].numbers[0]


class Nodes:
    """A cluster of real processes."""

    partitions = config.default_config(1, 7001).partitions
    """The number of partitions of new clusters. tests/cluster/conftest.py lowers it."""

    def __init__(
        self,
        directory: Path,
        count: int,
        *,
        settings: str = "",
        program: Sequence[str] | None = None,
    ) -> None:
        """Create the cluster's directory without starting any node.

        Args:
            directory: A new directory for the cluster.
            count: The number of nodes, which are named n1, n2 and so on.
            settings: Additional text for cluster.toml.
            program: The command that runs a node, if not `kvnode serve`.
        """
        self._ports = Ports(count)
        default = config.default_config(count, self._ports.numbers[0])
        text = config.render(replace(default, partitions=self.partitions)) + settings
        self.local = LocalCluster.create(directory, config.parse(text), text=text, program=program)
        LIVING.append(self)
        self.ids = tuple(self.local.nodes)
        self.seeds = ",".join(self.local.addresses)

    @property
    def birth(self) -> ClusterKey:
        """The cluster's id and secret key."""
        return load(self.local.directory)

    def node(self, name: str) -> LocalNode:
        """Return the object that holds a node's paths and address."""
        return self.local.nodes[name]

    def store(self, name: str) -> Path:
        """Return the directory of a node's storage engine."""
        return self.node(name).folder / "store"

    def start(self, *names: str) -> None:
        """Start nodes (all, if none is named) and wait until they are ready and linked."""
        wanted = names or self.ids
        self.local.start(wanted)
        failed = self.local.wait_ready(wanted)
        assert not failed, failed

    def kill(self, *names: str) -> None:
        """Send SIGKILL to all given nodes, then wait for them to exit."""
        dying = [p for p in (self.node(n).process() for n in names or self.ids) if p is not None]
        for process in dying:
            process.send(signal.SIGKILL)
        for process in dying:
            assert process.wait(60), process

    def stop(self, *names: str) -> None:
        """Stop nodes gracefully; fail if one has to be killed."""
        assert self.local.stop(names or self.ids) == 0

    def pid(self, name: str) -> int:
        """Return the pid of a running node."""
        pid = self.local.pids()[name]
        assert pid is not None, f"{name} is dead: {self.log(name)[-2000:]}"
        return pid

    def log(self, name: str) -> str:
        """Return a node's log and standard error."""
        files = (self.node(name).log, self.node(name).stderr_file)
        return "".join(file.read_text("utf-8", "replace") for file in files if file.exists())

    def logs(self) -> str:
        """Return the tail of every node's log, for a failure report."""
        return "\n".join(f"---- {name}\n{self.log(name)[-4000:]}" for name in self.ids)

    def client(self, *names: str, timeout: float = 10.0) -> kvclient.Client:
        """Return a client with these nodes as seeds, or by default all nodes."""
        seeds = [self.node(name).address for name in names] or self.seeds
        return kvclient.Client(seeds, timeout=timeout)

    @contextmanager
    def channel(
        self, name: str, *, compression: grpc.Compression | None = None
    ) -> Iterator[grpc.Channel]:
        """Open a raw gRPC channel to a node, on a connection of its own."""
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
        address = self.node(name).address
        with grpc.insecure_channel(address, options, compression) as channel:
            yield channel

    def status(self, name: str) -> kv_pb2.Status:
        """Return a node's status."""
        with self.channel(name) as channel:
            call = channel.unary_unary(
                "/kvnode.v1.Cluster/GetStatus",
                request_serializer=kv_pb2.GetStatusRequest.SerializeToString,
                response_deserializer=kv_pb2.Status.FromString,
            )
            answer: kv_pb2.Status = call(kv_pb2.GetStatusRequest(), timeout=10, wait_for_ready=True)
            return answer

    def peers_up(self, name: str) -> set[str]:
        """Return the peers that a node is linked with."""
        return {peer.node for peer in self.status(name).peers if peer.state == "up"}

    def wait_linked(self) -> None:
        """Wait until every running node is linked with every other."""
        until(self._is_linked, what="linking all nodes")

    def _is_linked(self) -> bool:
        running = set(self.local.running())
        return all(self.peers_up(name) == running - {name} for name in running)

    def page(self, name: str, path: str, **headers: str) -> tuple[int, str]:
        """Send an HTTP GET to a node, and return the status and the body."""
        node = self.node(name)
        connection = http.client.HTTPConnection(node.host, node.http_port, timeout=60)
        try:
            connection.request("GET", path, headers=headers)
            answer = connection.getresponse()
            return answer.status, answer.read().decode()
        finally:
            connection.close()

    def metric(self, name: str, metric: str) -> float:
        """Return a metric from /metrics, or 0 if the node is dead."""
        try:
            _, text = self.page(
                name, f"/metrics?name[]=kvnode_{metric}&name[]=kvnode_{metric}_total"
            )
        except OSError:
            return 0.0
        found = re.search(rf"^kvnode_{metric}(?:_total)? (\S+)$", text, re.MULTILINE)
        assert found is not None, text
        return float(found[1])

    def command(self, *words: str, program: Sequence[str] = KVNODE) -> subprocess.Popen[str]:
        """Start a command on this cluster, in a process of its own."""
        return subprocess.Popen(
            [*program, *words],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=environment(),
        )

    def run(self, *words: str, data: Path | None = None) -> tuple[int, str]:
        """Run a command on this cluster's directory, or on `data`. Return its status and output."""
        process = self.command(*words, "--data", str(data or self.local.directory))
        with finished(process):
            printed, _ = process.communicate(timeout=120)
        return process.returncode, without_progress(printed)

    def close(self) -> None:
        """Kill all running nodes, and release the ports."""
        LIVING.remove(self)
        with ExitStack() as steps:  # They run in reverse order, and also after one has failed.
            steps.callback(self._ports.close)
            steps.callback(self.local.pids)  # This reaps the dead processes.
            for name in self.ids:
                steps.callback(self._wait_for_exit, name)
            for name in self.ids:
                steps.callback(self.local.signal, name, signal.SIGKILL)

    def _wait_for_exit(self, name: str) -> None:
        if (process := self.node(name).process()) is not None:
            process.wait(10)


LIVING: list[Nodes] = []
"""The clusters that are not closed yet. A failing test prints their logs."""


def environment(**more: str) -> dict[str, str]:
    """Return this process's environment, with its import path in PYTHONPATH."""
    path = os.pathsep.join(str(Path(entry).resolve()) for entry in sys.path if entry)
    return {**os.environ, "PYTHONPATH": path, **more}


@contextmanager
def finished(process: subprocess.Popen[str]) -> Iterator[subprocess.Popen[str]]:
    """Kill the process on exit, if it is still running."""
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        process.communicate()


def without_progress(printed: str) -> str:
    """Remove the progress lines that a command prints only if it takes more than a few seconds."""
    return _PROGRESS.sub("", printed)


def output(process: subprocess.Popen[str], *, within_s: float) -> str:
    """Wait for a command that must succeed; return what it printed."""
    printed, _ = process.communicate(timeout=within_s)
    assert process.returncode == 0, printed
    return printed


@contextmanager
def grown(nodes: Nodes) -> Iterator[LocalCluster]:
    """Yield the local cluster. On exit, stop all nodes, including those that commands added."""
    try:
        yield LocalCluster.open(nodes.local.directory)
    finally:
        LocalCluster.open(nodes.local.directory).stop()


def pids_with(text: str) -> list[str]:
    """Return the pids of the processes whose command line contains `text`."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            if text in path.read_text():
                found.append(path.parent.name)
        except OSError:
            continue
    return found
