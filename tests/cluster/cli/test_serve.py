"""`kvnode serve` reports each startup error in one line, with exit status 1 and no traceback.

Every test runs the real command in a separate process, and leaves no process behind.
"""

from __future__ import annotations

import json
import os
import resource
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import pytest
import rocksdict

from kvnode.storage.rocks import COLUMNS
from tests.support.processes.nodes import KVNODE, Nodes, environment, finished, free_base, until
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow


Cluster = Callable[..., Nodes]


@pytest.fixture
def alone(cluster: Cluster) -> Nodes:
    """Provide a single-node cluster that is not started."""
    return cluster(1, start=False)


def serving(
    nodes: Nodes,
    *words: str | Path,
    node: str = "n1",
    data: Path | None = None,
    before: Sequence[str] = (),
    **streams: int,
) -> subprocess.Popen[str]:
    """Start `kvnode serve` for a node. `before` is a wrapper command, such as `unshare`."""
    options: tuple[str | Path, ...] = (
        *("--node", node, "--config", nodes.local.directory / "cluster.toml"),
        *("--data", data or nodes.local.directory / "data", *words),
    )
    return subprocess.Popen(
        [*before, *KVNODE, "serve", *map(str, options)],
        stdin=subprocess.DEVNULL,
        text=True,
        env=environment(),
        **{"stdout": subprocess.PIPE, "stderr": subprocess.PIPE} | streams,
    )


def refused(nodes: Nodes, *words: str | Path, node: str = "n1", data: Path | None = None) -> str:
    """Run `kvnode serve`, which must fail, and return its one-line error."""
    with finished(serving(nodes, *words, node=node, data=data)) as process:
        _, message = process.communicate(timeout=30)
    assert process.returncode == 1, message
    assert message.count("\n") == 1, message
    assert message.startswith("kvnode serve: "), message
    return message


# ---- logging and signals -------------------------------------------------------------------------


def test_standard_output_carries_the_nodes_whole_log(
    alone: Nodes,
) -> None:
    with finished(serving(alone)) as process:
        assert process.stdout is not None
        lines: list[str] = []
        while not lines or " ready " not in lines[-1]:
            lines.append(process.stdout.readline())
        assert any(f" serving node=n1 address={alone.seeds} " in line for line in lines)
        process.terminate()
        rest, errors = process.communicate(timeout=20)
        assert process.returncode == 0
    log = (alone.local.directory / "data" / "node.log").read_text()
    assert "".join(lines) + rest == log
    assert log.endswith("stopped clean=yes\n")
    assert errors == ""


@pytest.mark.parametrize(
    "before",
    [
        (),
        pytest.param(("unshare", "-fp", "--mount-proc", "--kill-child"), marks=pytest.mark.root),
    ],
    ids=["alone", "as a container's first process"],
)
@pytest.mark.parametrize("number", long_except([signal.SIGTERM, signal.SIGINT], signal.SIGTERM))
def test_signal_during_startup_stops_the_node_cleanly(
    alone: Nodes, before: tuple[str, ...], number: int
) -> None:
    config = alone.local.directory / "cluster.toml"
    config.unlink()
    os.mkfifo(config)
    with finished(serving(alone, before=before)) as process:
        # The node is well into startup when it opens the pipe, and then blocks reading it.
        pipe = until(lambda: opened(config), what="reading cluster.toml")
        os.kill(child_of(process.pid) if before else process.pid, number)
        assert process.wait(20) == 0
    os.close(pipe)


def opened(pipe: Path) -> int | None:
    """Open a named pipe for writing, or return None if it has no reader."""
    with suppress(OSError):
        return os.open(pipe, os.O_WRONLY | os.O_NONBLOCK)
    return None


def child_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/task/{pid}/children").read_text())


def test_sighup_reopens_the_log_file(alone: Nodes) -> None:
    log = alone.local.directory / "data" / "node.log"
    with finished(serving(alone)) as process:
        until(lambda: is_ready(log), what="being ready")
        log.rename(log.with_name("moved"))
        process.send_signal(signal.SIGHUP)
        until(log.exists, what="opening the log anew")
        process.terminate()
        process.communicate(timeout=20)
        assert process.returncode == 0
    assert log.read_text().endswith("stopped clean=yes\n")


# ---- listen addresses ----------------------------------------------------------------------------


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]", "192.0.2.1", "example.org"])
def test_non_loopback_address_without_tls_is_rejected_with_advice(alone: Nodes, host: str) -> None:
    message = refused(alone, "--listen", f"{host}:{free_base(1)}")
    assert f"{host}:" in message
    assert "kvnode certs" in message
    assert "--insecure" in message


def test_port_too_high_to_leave_an_http_port_is_rejected(alone: Nodes) -> None:
    message = refused(alone, "--listen", "127.0.0.1:65000")
    assert "--listen 127.0.0.1:65000: the port must be a whole number from 1 to 64535" in message


def test_insecure_flag_allows_a_non_loopback_address_with_a_warning(alone: Nodes) -> None:
    data, port = alone.local.directory / "data", free_base(1)
    for _ in range(2):  # The warning appears at every start.
        with finished(serving(alone, "--listen", f"0.0.0.0:{port}", "--insecure")) as process:
            assert process.stdout is not None
            assert "WARNING insecure 0.0.0.0" in process.stdout.readline()
            until(lambda: is_ready(data / "node.log"), what="being ready")
            process.terminate()
            process.wait(20)
        log = (data / "node.log").read_text()
        assert "anyone who can reach it may read, write and delete all data" in log
        (data / "node.log").write_text("")


def test_log_json_prints_one_json_object_per_line(alone: Nodes) -> None:
    with finished(serving(alone, "--log", "json")) as process:
        assert process.stdout is not None
        message = map(json.loads, process.stdout)
        assert next(each for each in message if each["event"] == "serving")["node"] == "n1"


def is_ready(log: Path) -> bool:
    return log.exists() and " ready " in log.read_text()


def test_node_that_starts_long_before_its_peers_logs_ready_once_it_serves(cluster: Cluster) -> None:
    nodes = cluster(2, start=False)
    log = nodes.node("n1").log
    nodes.local.start(["n1"])
    until(lambda: " not_ready " in nodes.log("n1"), what="giving up on the peer")
    assert not is_ready(log)
    nodes.start("n2")
    until(lambda: is_ready(log), what="being ready")
    assert nodes.node("n1").probe().is_serving
    until(lambda: nodes.node("n1").why_not_ready() == "")


def test_node_raises_its_open_file_limit_to_the_hard_limit(alone: Nodes) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, hard - 1), hard))
    try:
        process = serving(alone)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    with finished(process):
        until(
            lambda: is_ready(alone.local.directory / "data" / "node.log"),
            what="being ready",
        )
        assert resource.prlimit(process.pid, resource.RLIMIT_NOFILE) == (hard, hard)


def test_peer_flag_overrides_a_peers_address(cluster: Cluster) -> None:
    nodes = cluster(2, start=False)
    port, folder = free_base(1), nodes.local.directory
    second = serving(nodes, "--listen", f"127.0.0.1:{port}", node="n2", data=folder / "second")
    there = f"n2=127.0.0.1:{port}"
    with finished(second), finished(serving(nodes, "--peer", there, data=folder / "first")):
        until(lambda: nodes.peers_up("n1") == {"n2"}, what="dialling n2 where it is")


@pytest.fixture
def taken() -> Iterator[Callable[[int], None]]:
    """Provide a function that occupies a port."""
    held: list[socket.socket] = []

    def take(port: int) -> None:
        # This sets SO_REUSEADDR, because an earlier test may have left a connection in TIME_WAIT.
        held.append(socket.create_server(("127.0.0.1", port)))

    yield take
    for one in held:
        one.close()


@pytest.mark.parametrize("offset", [0, 1_000], ids=["requests", "http"])
def test_error_names_the_port_that_is_in_use(
    alone: Nodes, taken: Callable[[int], None], offset: int
) -> None:
    port = alone.node("n1").port + offset
    taken(port)
    message = refused(alone)
    assert f":{port}" in message
    assert "in use" in message


# ---- the data directory --------------------------------------------------------------------------


def test_data_directory_in_use_is_rejected_with_the_pid_of_its_user(cluster: Cluster) -> None:
    nodes = cluster(1)
    message = refused(nodes, "--listen", f"127.0.0.1:{free_base(1)}", data=nodes.node("n1").folder)
    assert f"in use by process {nodes.pid('n1')}" in message
    assert nodes.status("n1").state == "up"


def test_data_directory_that_is_a_file_is_rejected(alone: Nodes, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    assert "is a file" in refused(alone, data=tmp_path / "file")


def test_directory_with_unrelated_files_is_rejected_and_left_unchanged(
    alone: Nodes, tmp_path: Path
) -> None:
    (tmp_path / "photos").mkdir()
    (tmp_path / "photos" / "cat.jpg").touch()
    assert "does not belong to kvnode" in refused(alone, data=tmp_path / "photos")
    assert [path.name for path in (tmp_path / "photos").iterdir()] == ["cat.jpg"]


def identity(alone: Nodes, folder: Path, **changes: object) -> Path:
    """Create a data directory with the identity of this cluster's n1, modified by `changes`."""
    folder.mkdir()
    known = {
        "cluster_id": alone.birth.cluster_id.hex(),
        "cluster_name": "kvnode",
        "node_id": "n1",
        "format_version": 1,
    }
    (folder / "identity.json").write_text(json.dumps(known | changes))
    return folder


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"cluster_id": "00" * 16, "cluster_name": "shop"}, "belongs to another cluster: shop"),
        ({"node_id": "n7"}, "belongs to node n7, not n1"),
        ({"format_version": 2}, "has format 2; this kvnode reads up to 1"),
        ({"format_version": "x"}, "is damaged"),
    ],
    ids=["cluster", "node", "newer", "damaged"],
)
def test_data_directory_with_a_mismatched_or_damaged_identity_is_rejected(
    alone: Nodes, tmp_path: Path, change: dict[str, object], words: str
) -> None:
    folder = identity(alone, tmp_path / "folder", **change)
    assert words in refused(alone, data=folder)
    assert [path.name for path in folder.iterdir()] == ["identity.json"]


# ---- the configuration -------------------------------------------------------------------------


def test_node_id_missing_from_the_configuration_is_rejected(alone: Nodes) -> None:
    assert "has no node 'n9'; it has n1" in refused(alone, node="n9")


def test_invalid_configuration_is_rejected_with_file_and_line(alone: Nodes) -> None:
    path = alone.local.directory / "cluster.toml"
    path.write_text("[cluster\nname = 'x'\n")
    assert f"{path}:1:" in refused(alone)
    path.unlink()
    assert f"file not found: {path}" in refused(alone)


def test_changed_partition_count_in_cluster_toml_is_rejected_at_startup(
    cluster: Cluster,
) -> None:
    nodes = cluster(1)
    with nodes.client() as client:
        client.put("k", b"v")
    nodes.stop()
    path = nodes.local.directory / "cluster.toml"
    path.write_text(path.read_text().replace("partitions = 256", "partitions = 128"))
    nodes.local.start(["n1"])
    why = nodes.local.wait_ready(["n1"])["n1"]
    assert why.startswith("died: cluster.toml was changed: the number of partitions is 128, and")


def test_a_missing_or_broken_key_file_is_refused(alone: Nodes) -> None:
    key = alone.local.directory / "cluster.key"
    key.write_text("{}")
    assert "is not a valid cluster key file" in refused(alone)
    key.unlink()
    assert "cluster.key is missing" in refused(alone)


def test_store_from_a_newer_version_is_rejected_and_not_rebuilt_as_damaged(
    cluster: Cluster,
) -> None:
    nodes = cluster(1)
    nodes.stop()
    options = rocksdict.Options(raw_mode=True)
    known = dict.fromkeys(COLUMNS.values(), options)
    store = rocksdict.Rdict(str(nodes.store("n1")), options, column_families=known)
    store.create_column_family("future", options)
    store.close()
    message = refused(nodes, data=nodes.node("n1").folder)
    assert "newer kvnode" in message
    assert "future" in message
    assert not nodes.store("n1").with_name("store.old").exists()
