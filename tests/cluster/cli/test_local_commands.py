"""Everyday commands on one real cluster of `kvnode up` whose limits are not the defaults."""

from __future__ import annotations

import json
import signal
import subprocess
from dataclasses import replace
from random import Random
from types import SimpleNamespace

import pytest

import kvclient
from kvnode.cli.cluster import joining
from kvnode.cli.cluster.local import LocalCluster
from kvnode.cli.data import notes
from kvnode.cli.main import main
from kvnode.core.settings import Limits
from kvnode.runtime.settings import config
from kvproto.formats import parts
from tests.support.processes.nodes import KVNODE, environment, free_base, until, without_progress

pytestmark = pytest.mark.slow

LIMITS = Limits(value_bytes=20_000, hedge_share=0.1)


@pytest.fixture(scope="module")
def up(tmp_path_factory):
    data = tmp_path_factory.mktemp("local") / "data"
    cluster = LocalCluster.create(
        data, replace(config.default_config(3, free_base(4)), limits=LIMITS)
    )
    with subprocess.Popen(
        [*KVNODE, "up", "--data", str(data)],
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=environment(),
    ) as process:  # fmt: skip
        try:
            assert any("stop all nodes" in line for line in process.stdout)
            yield SimpleNamespace(data=data, cluster=cluster, process=process)
        finally:
            process.kill()
            cluster.stop()


@pytest.fixture
def run(up, capfdbinary):
    def call(*words):
        status = main([*map(str, words), "--data", str(up.data)])
        out, errors = capfdbinary.readouterr()
        return status, out.decode(), without_progress(errors.decode())

    return call


@pytest.mark.long
def test_commands_for_keys_point_out_collections(up, run, monkeypatch):
    monkeypatch.setattr(notes, "SEARCH_S", 30)
    monkeypatch.setattr(notes, "SEARCH_IF_EMPTY_S", 30)
    assert run("count") == (0, "0\n", "")
    with kvclient.Client(up.cluster.addresses) as db:
        db.collection("room:7").put_many({"a": b"1", "b": b"2"})
    assert run("collections") == (0, "room:7\n", "")
    assert run("collections", "user:") == (0, "", "")
    assert run("keys", "user:") == (0, "", "")
    for command, expected in (("count", "0\n"), ("keys", "")):
        status, out, errors = run(command)
        assert (status, out, "--in room:7" in errors) == (0, expected, True)
    assert "kvnode range room:7 --delete" in run("delete", "room:7")[2]
    assert run("delete", "room:8")[2] == ""
    for key in ("user:*", "session_*", "user:*:cart", r"a\*"):
        statuses = [run(*words)[0] for words in (("put", key, "v"), *[("delete", key)] * 2)]
        assert statuses == [0, 0, 0]
    assert run("count", "--in", "room:7") == (0, "2\n", "")


def test_load_and_import_keep_within_the_configured_value_size(up, run, tmp_path):
    limit = LIMITS.value_bytes
    values = {str(size): Random(size).randbytes(size) for size in (limit, limit + 1, 600_000)}
    values["marked"] = parts.MARK.ljust(limit, b"x")
    (folder := tmp_path / "files").mkdir()
    for name, value in values.items():
        (folder / name).write_bytes(value)
    assert run("load", folder)[0] == 0
    assert run("verify", folder)[0] == 0
    (rows := tmp_path / "rows.jsonl").write_text(json.dumps({"key": "row", "value": "x" * 50_000}))
    assert run("import", rows)[0] == 0
    values["row"] = b"x" * 50_000
    with kvclient.Client(up.cluster.addresses) as db:
        assert {name: db.get(name) for name in values} == values


def test_a_joining_node_gets_the_limits_of_the_cluster(up, tmp_path):
    arguments = SimpleNamespace(
        config=tmp_path / "cluster.toml", node="n9", join=up.cluster.addresses,
        address=f"127.0.0.1:{free_base(1)}",
    )  # fmt: skip
    assert config.load(joining.prepare(arguments)).limits == LIMITS


def test_a_dead_node_is_replaced_by_a_new_one_that_ctrl_c_stops_too(up, run):
    """This test stops the cluster, so it is the last one."""
    assert run("kill", "n3")[0] == 0
    assert "run the command with --lost" in run("replace", "n3")[2]
    status, _, errors = run("replace", "n3", "--lost", "--yes", "--detach")
    assert (status, "--lost" in errors) == (0, False)
    assert list(up.cluster.living()) == ["n1", "n2", "n4"]
    up.process.send_signal(signal.SIGINT)
    assert up.process.stdout.read().endswith("stopping 3 nodes …\nstopped\n")
    assert (up.process.wait(60), up.cluster.living()) == (130, {})


def test_an_edit_after_the_first_lock_is_reported_with_the_command_that_applies_it(cluster):
    nodes = cluster(1)
    with nodes.client() as db, db.lock("first"):
        pass
    nodes.stop()
    assert "setting_ignored" not in nodes.log("n1")
    file = nodes.local.directory / "cluster.toml"
    file.write_text(file.read_text() + "\n[keyspace.carts]\nttl = 60\n")
    command = "keyspace create carts --n 1 --r 1 --w 1 --ttl 60"
    assert f"`kvnode {command}" in nodes.run("start", "n1")[1]
    until(lambda: f"`kvnode {command}`" in nodes.log("n1"), what="the warning in the log")
    assert nodes.run(*command.split())[0] == 0
    assert "correct the file" not in nodes.run("up", "--detach")[1]
