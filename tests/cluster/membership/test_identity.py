"""A node on a copied data directory is rejected. One on a restored directory starts unproven."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import kvclient
from kvnode.core.base.batch import Family
from kvnode.core.keys import StorageKey, partition_of_key
from kvnode.core.versions.record import decode
from kvnode.lifecycle import cluster_key
from kvnode.storage.engine import open_read_only
from kvnode.storage.port import scan_all
from tests.support.processes.nodes import Nodes, environment, finished, free_base, until

pytestmark = pytest.mark.slow

Cluster = Callable[..., Nodes]

_KEYS = [f"key{number}" for number in range(100)]


@pytest.fixture
def nodes(cluster: Cluster) -> Nodes:
    """Provide three nodes with data. n3 is stopped, and its data directory has been copied."""
    nodes = cluster()
    fill(nodes, "old")
    nodes.stop("n3")
    shutil.copytree(nodes.node("n3").folder, duplicate(nodes))
    (duplicate(nodes) / "node.log").unlink()
    return nodes


def duplicate(nodes: Nodes) -> Path:
    return nodes.local.directory / "duplicate"


def fill(nodes: Nodes, text: str, *names: str) -> None:
    with nodes.client(*names) as client:
        client.put_many({key: f"{text} {key}".encode() for key in _KEYS})


def check(nodes: Nodes, text: str, *names: str) -> None:
    with nodes.client(*names) as client:
        assert client.get_many(_KEYS) == [f"{text} {key}".encode() for key in _KEYS]


def serving(
    nodes: Nodes, *words: str, port: int, file: str = "cluster.toml"
) -> subprocess.Popen[str]:
    """Start n3 on the copied data directory, on another port."""
    config = nodes.local.directory / file
    options = ("--node", "n3", "--config", config, "--data", duplicate(nodes))
    return subprocess.Popen(
        [
            sys.executable,
            "-m",
            "kvnode.cli.main",
            "serve",
            *map(str, options),
            "--listen",
            f"127.0.0.1:{port}",
            *words,
        ],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=environment(),
    )


def refused(nodes: Nodes, *words: str) -> str:
    """Start the copy of n3, and return the one-line error with which it exits."""
    with finished(serving(nodes, *words, port=free_base(1))) as process:
        _, message = process.communicate(timeout=30)
    assert process.returncode == 1, message
    assert message.count("\n") == 1, message
    assert message.startswith(("kvnode serve: n3 is ", "kvnode serve: n3 last ran at ")), message
    return message


def test_copy_of_a_running_node_refuses_to_start_and_names_the_original(nodes: Nodes) -> None:
    nodes.start("n3")
    nodes.wait_linked()
    living = nodes.status("n3")
    for words in ((), ("--restored",)):
        message = refused(nodes, *words)
        assert f"n3 is alive as incarnation {living.incarnation:016x}" in message
        assert str(nodes.node("n3").folder) in message
        assert nodes.node("n3").address in message
    assert nodes.status("n3").incarnation == living.incarnation
    assert nodes.peers_up("n3") == {"n1", "n2"}
    check(nodes, "old", "n3")


@pytest.mark.long
def test_stale_copy_of_a_dead_node_refuses_to_start(nodes: Nodes) -> None:
    """It must refuse every time, because a supervisor keeps restarting it."""
    nodes.start("n3")
    nodes.wait_linked()
    incarnation = nodes.status("n3").incarnation
    nodes.kill("n3")
    for _ in range(2):
        message = refused(nodes)
        place = f"{_host_of(message)}:{nodes.node('n3').folder}"
        assert f"n3 last ran at {place} (restart counter 2" in message
        assert f"incarnation {incarnation:016x}, since 20" in message
        assert str(duplicate(nodes)) in message
        assert "--restored" in message
    nodes.start("n3")
    nodes.wait_linked()
    assert nodes.status("n3").state == "up"


def _host_of(message: str) -> str:
    return message.partition(" at ")[2].partition(":")[0]


@pytest.fixture
def restored(nodes: Nodes) -> Nodes:
    """Provide the nodes after n3 has taken more writes and was then restored from the old copy."""
    for text in ("newer", "newest"):
        nodes.start("n3")
        nodes.wait_linked()
        fill(nodes, text, "n3")
        nodes.stop("n3")
    shutil.copytree(nodes.node("n3").folder, nodes.local.directory / "lost")
    shutil.rmtree(nodes.node("n3").folder)
    shutil.copytree(duplicate(nodes), nodes.node("n3").folder)
    nodes.start("n3")
    nodes.wait_linked()
    return nodes


def test_node_restored_in_place_starts_unproven_and_never_reuses_a_dot(
    restored: Nodes,
) -> None:
    nodes = restored
    assert "store_is_older" in nodes.log("n3")
    check(nodes, "newest", "n3")
    fill(nodes, "latest", "n3")
    check(nodes, "latest")
    nodes.kill()
    require_unique_dots(nodes, "lost", "duplicate")


@pytest.mark.long
def test_original_returns_after_its_copy_ran_at_another_address(nodes: Nodes) -> None:
    port, home = free_base(1), nodes.node("n3").address
    config = (nodes.local.directory / "cluster.toml").read_text()
    (nodes.local.directory / "copy.toml").write_text(config.replace(home, f"127.0.0.1:{port}"))

    def listed_address() -> str:
        with nodes.client("n1") as client:
            return next(x.address for x in client.topology.members if x.id == "n3")

    with finished(serving(nodes, "--log", "none", port=port, file="copy.toml")) as copy:
        until(lambda: listed_address() != home, what="the move to the copy")
        nodes.stop("n2")  # From now on, only n1 and the copy acknowledge writes.
        with nodes.client("n1") as client:
            client.put("deleted", b"v")
            client.delete("deleted")
        fill(nodes, "with the copy", "n1")
        copy.terminate()
        copy.communicate(timeout=30)
    nodes.start("n2")  # It must remember the original's place across its restart.
    nodes.start("n3")
    assert "store_is_older" in nodes.log("n3")
    until(lambda: listed_address() == home, what="the move back")
    check(nodes, "with the copy", "n3")
    until(lambda: nodes.page("n3", "/ready")[0] == 200, what="catching up")
    nodes.kill("n1", "n2")
    with nodes.client("n3") as client:
        expected = [f"with the copy {key}".encode() for key in _KEYS]
        assert client.get_many([*_KEYS, "deleted"], r=1) == [*expected, None]
    nodes.start("n1")
    fill(nodes, "latest", "n3")
    check(nodes, "latest", "n3")
    nodes.kill("n3")
    assert f"{nodes.node('n3').folder} (restart counter" in refused(nodes), "the copy stays out"
    nodes.kill("n1")
    require_unique_dots(nodes, "duplicate")


def require_unique_dots(nodes: Nodes, *copies: str) -> None:
    """Check that no dot names two versions, in the stopped nodes and in copied directories."""
    payloads: dict[tuple[int, int, int], set[tuple[StorageKey, int]]] = {}
    copied = (nodes.local.directory / name / "store" for name in copies)
    for folder in (*map(nodes.store, nodes.ids), *copied):
        for partition, actor, counter, what in dots(folder):
            payloads.setdefault((partition, actor, counter), set()).add(what)
    assert len(payloads) >= (1 + len(copies)) * len(_KEYS)
    assert [dot for dot, named in payloads.items() if len(named) > 1] == []


def dots(store: Path) -> Iterator[tuple[int, int, int, tuple[StorageKey, int]]]:
    """Yield the partition, actor, counter and (key, checksum) of each version in a store."""
    reader = open_read_only(store)
    try:
        for place, data in scan_all(reader, Family.RECORDS):
            key = StorageKey(place)
            for version in decode(key, data).versions:
                actor, counter = version.dot
                yield partition_of_key(key, 8), actor, counter, (key, version.checksum)
    finally:
        reader.close()


def test_a_client_writes_nothing_into_another_cluster_that_has_taken_the_ports(
    cluster: Cluster,
) -> None:
    nodes = cluster(1)
    with nodes.client(timeout=3) as client:
        client.put("k", b"ours")
        nodes.stop("n1")
        shutil.rmtree(nodes.node("n1").folder)
        (nodes.local.directory / "cluster.key").unlink()
        cluster_key.create(nodes.local.directory)
        nodes.start("n1")
        with pytest.raises(kvclient.Unavailable, match="belongs to another cluster") as caught:
            client.put("k", b"lost")
        assert caught.value.outcome == "not applied"
        with pytest.raises(kvclient.Unavailable, match="belongs to another cluster"):
            list(client.keys(timeout=1))
        assert client.status() == {"n1": None}
    with nodes.client() as stranger:
        assert stranger.get("k") is None
