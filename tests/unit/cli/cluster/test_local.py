"""Starting, finding and stopping the processes of a local cluster."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from kvnode.cli.cluster.local import LocalCluster
from kvnode.cli.cluster.node_files import ClusterError
from kvnode.runtime.settings.config import default_config
from tests.support.fakes.admin_service import FAKE
from tests.support.processes.nodes import until

pytestmark = pytest.mark.slow


def ready(cluster: LocalCluster, *ids: str) -> dict[str, str]:
    return cluster.wait_ready(ids or tuple(cluster.nodes), timeout_s=20)


def test_every_node_is_started_once_and_becomes_ready(cluster: LocalCluster) -> None:
    reported: list[str] = []
    assert cluster.start(cluster.nodes) == ("n1", "n2", "n3")
    assert cluster.wait_ready(cluster.nodes, timeout_s=20, on_ready=reported.append) == {}
    assert sorted(reported) == ["n1", "n2", "n3"]
    assert cluster.start(cluster.nodes) == ()
    assert None not in cluster.pids().values()


def test_another_command_finds_the_same_processes(cluster: LocalCluster) -> None:
    cluster.start(["n2"])
    other = LocalCluster.open(cluster.directory)
    assert other.running() == ("n2",)
    assert other.pids() == cluster.pids()


def test_a_killed_node_is_seen_as_dead_and_starts_again(cluster: LocalCluster) -> None:
    cluster.start(cluster.nodes)
    assert ready(cluster) == {}
    pid = cluster.signal("n2", signal.SIGKILL)
    assert pid is not None
    cluster.stop(["n2"])
    assert cluster.running() == ("n1", "n3")
    assert cluster.exit_status(pid) == -signal.SIGKILL
    assert cluster.signal("n2", signal.SIGKILL) is None
    assert cluster.start(cluster.nodes) == ("n2",)
    assert ready(cluster, "n2") == {}


def test_stop_kills_only_the_nodes_that_ignore_sigterm(cluster: LocalCluster) -> None:
    (cluster.nodes["n3"].folder).mkdir(parents=True)
    (cluster.nodes["n3"].folder / "stubborn").touch()
    cluster.start(cluster.nodes)
    assert ready(cluster) == {}
    pids = cluster.pids()
    assert cluster.stop(timeout_s=5) == 1
    assert cluster.running() == ()
    assert [cluster.exit_status(pid) for pid in pids.values() if pid] == [0, 0, -signal.SIGKILL]


def test_a_suspended_node_is_resumed_so_that_it_stops_gracefully(cluster: LocalCluster) -> None:
    cluster.start(["n1"])
    assert ready(cluster, "n1") == {}
    cluster.signal("n1", signal.SIGSTOP)
    assert cluster.stop(timeout_s=10) == 0


def test_stop_works_without_cluster_toml_and_keeps_foreign_pid_files(
    cluster: LocalCluster,
) -> None:
    foreign = cluster.directory / "gunicorn.pid"
    foreign.write_text("1234\n")
    cluster.start(["n1"])
    assert ready(cluster, "n1") == {}
    (cluster.directory / "cluster.toml").unlink()
    assert LocalCluster.open(cluster.directory).stop() == 0
    assert list(cluster.directory.glob("*.pid")) == [foreign]
    with pytest.raises(ClusterError, match="no cluster in"):
        LocalCluster.open(cluster.directory)


def test_a_node_that_fails_to_start_is_reported_with_its_error(cluster: LocalCluster) -> None:
    cluster.nodes["n2"].folder.mkdir(parents=True)
    (cluster.nodes["n2"].folder / "refuse").touch()
    cluster.start(cluster.nodes)
    assert ready(cluster) == {"n2": "died: the disk is not mine"}
    assert cluster.running() == ("n1", "n3")


def test_the_error_of_a_previous_run_is_not_reported_for_a_later_one(cluster: LocalCluster) -> None:
    node = cluster.nodes["n2"]
    node.folder.mkdir(parents=True)
    for way in ("refuse", "mute"):
        (node.folder / way).touch()
        cluster.start(["n2"])
        reported = ready(cluster, "n2")["n2"]
        (node.folder / way).unlink()
    assert reported == f"died without an error message; see {node.log}"
    assert "not mine" in Path(f"{node.stderr_file}.1").read_text()


def test_standard_error_is_not_written_to_the_node_log(cluster: LocalCluster) -> None:
    """The log is rotated, so redirected output would continue into the renamed file."""
    node = cluster.nodes["n2"]
    node.folder.mkdir(parents=True)
    (node.folder / "refuse").touch()
    cluster.start(["n2"])
    assert ready(cluster, "n2") != {}
    assert not node.log.exists()


def test_a_readiness_timeout_reports_the_reason_and_the_log_path(cluster: LocalCluster) -> None:
    node = cluster.nodes["n1"]
    node.folder.mkdir(parents=True)
    (node.folder / "slow").touch()
    cluster.start(["n1"])
    until(node.why_not_ready, what="saying why")
    assert cluster.wait_ready(["n1"], timeout_s=0.3) == {
        "n1": f"not ready after 0 s: it is slow; see {node.log}"
    }


@pytest.mark.parametrize("offset", [0, 1000])
def test_a_taken_port_is_named_before_anything_starts(cluster: LocalCluster, offset: int) -> None:
    port = cluster.nodes["n2"].port + offset
    with socket.create_server(("127.0.0.1", port)):
        with pytest.raises(ClusterError, match=f"port {port} .*n2.* is in use"):
            cluster.start(cluster.nodes)
        assert cluster.running() == ()


def test_a_node_of_another_machine_is_refused(tmp_path: Path) -> None:
    settings = default_config(1)
    (tmp_path / "f.toml").write_text('[[node]]\nid = "far"\naddress = "192.0.2.7:7001"\n')
    text = (tmp_path / "f.toml").read_text()
    cluster = LocalCluster.create(tmp_path / "d", settings, text=text)
    with pytest.raises(ClusterError, match=r"far is at 192.0.2.7:7001, which is not this machine"):
        LocalCluster.open(cluster.directory).start(["far"])


def test_a_node_inherits_no_descriptor_and_no_terminal(cluster: LocalCluster) -> None:
    reader, writer = os.pipe()
    os.set_inheritable(writer, True)
    cluster.start(["n1"])
    assert ready(cluster, "n1") == {}
    os.close(writer)
    assert os.read(reader, 1) == b""  # End of file: no other process holds the pipe open.
    os.close(reader)
    pid = cluster.pids()["n1"]
    assert pid is not None
    assert os.getsid(pid) == pid


def test_a_node_outlives_the_command_that_started_it(cluster: LocalCluster) -> None:
    code = (
        "import sys; from pathlib import Path; from kvnode.cli.cluster.local import LocalCluster;"
        f"LocalCluster.open(Path({str(cluster.directory)!r}), program={FAKE!r}).start(['n1'])"
    )
    subprocess.run([sys.executable, "-c", code], check=True, env=_with_path())
    assert ready(cluster, "n1") == {}
    assert cluster.running() == ("n1",)


def _with_path() -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}


def test_a_missing_cluster_or_a_file_instead_of_a_directory_is_reported(tmp_path: Path) -> None:
    with pytest.raises(ClusterError, match=r"no cluster in .*kvnode up"):
        LocalCluster.open(tmp_path / "none")
    file = tmp_path / "file"
    file.touch()
    with pytest.raises(ClusterError, match="is a file"):
        LocalCluster.open(file)
    with pytest.raises(ClusterError, match="is a file"):
        LocalCluster.create(file, default_config(1))
    with pytest.raises(ClusterError, match="is a file"):
        LocalCluster.create(file / "below", default_config(1))


def test_the_configuration_that_was_given_keeps_its_comments(tmp_path: Path) -> None:
    text = '# ours\n[[node]]\nid = "n1"\naddress = "127.0.0.1:7001"\n'
    LocalCluster.create(tmp_path, default_config(1), text=text)
    assert (tmp_path / "cluster.toml").read_text() == text
