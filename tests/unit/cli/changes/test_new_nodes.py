"""Choosing ids and ports for new local nodes, and cleaning up after them."""

from __future__ import annotations

import os
from contextlib import ExitStack

import pytest

from kvnode.cli.changes import new_nodes
from kvnode.cli.changes.new_nodes import NewNodes, next_node
from kvnode.cli.cluster import process
from kvnode.cli.cluster.config_file import nodes_not_joined
from kvnode.cli.cluster.local import LocalCluster
from kvnode.cli.errors import CommandError
from kvnode.runtime.settings import config
from kvnode.runtime.sockets import listen


def test_concurrent_commands_give_new_nodes_distinct_ids_and_ports(cluster: LocalCluster) -> None:
    last, before = cluster.nodes["n3"].port, cluster.text()
    with NewNodes(cluster.directory) as some, NewNodes(cluster.directory) as others:
        nodes = [some.name_next(), others.name_next(), some.name_next()]
        assert [node.id for node in nodes] == ["n4", "n5", "n6"]
        ports = [int(node.address.rpartition(":")[2]) for node in nodes]
        assert last < ports[0] < ports[1] < ports[2]
        named = LocalCluster.open(cluster.directory)
        assert (len(named.nodes), nodes_not_joined(named)) == (6, {"n4", "n5", "n6"})
    assert (cluster.text(), nodes_not_joined(cluster)) == (before, set())


def test_an_unused_new_node_is_removed_even_if_cluster_toml_was_rewritten(
    cluster: LocalCluster,
) -> None:
    with NewNodes(cluster.directory) as made:
        made.name_next()
        cluster.describe(config.render(LocalCluster.open(cluster.directory).settings))
    assert list(LocalCluster.open(cluster.directory).nodes) == ["n1", "n2", "n3"]


def test_a_node_is_added_to_a_file_that_lists_its_nodes_inline(cluster: LocalCluster) -> None:
    tables = [
        f'{{ id = "{node.id}", address = "{node.address}" }}' for node in cluster.nodes.values()
    ]
    cluster.describe(f"node = [{', '.join(tables)}]\n[limits]\nsilence_ms = 2000\n")
    with NewNodes(cluster.directory) as made:
        made.name_next()
        assert list(LocalCluster.open(cluster.directory).nodes) == ["n1", "n2", "n3", "n4"]
    after = LocalCluster.open(cluster.directory)
    assert (list(after.nodes), after.settings.limits.silence_ms) == (["n1", "n2", "n3"], 2000)


def test_the_id_of_a_leftover_data_directory_is_not_reused(cluster: LocalCluster) -> None:
    (cluster.directory / "n7").mkdir()
    assert next_node(cluster).id == "n8"


def test_the_id_of_a_removed_node_that_still_runs_is_not_reused(cluster: LocalCluster) -> None:
    pid_file = cluster.directory / "n4.pid"
    process.write(pid_file, process.observed(os.getpid()))
    try:
        assert next_node(cluster).id == "n5"
    finally:
        pid_file.unlink()


def test_a_new_node_skips_a_port_that_is_in_use(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    wanted = next_node(cluster)
    with ExitStack() as held:
        for taken in listen(wanted.address, backlog=1):
            held.enter_context(taken)
        assert next_node(cluster).address != wanted.address
        monkeypatch.setattr(new_nodes, "_PORTS_TRIED", 1)
        with pytest.raises(CommandError, match="specify the new node's id and address"):
            next_node(cluster)


def test_a_new_node_that_dies_is_reported_with_its_error_and_removed(
    cluster: LocalCluster, fake_serve: None
) -> None:
    made = NewNodes(cluster.directory)
    with pytest.raises(CommandError, match="n4 died: the disk is not mine"), made:
        folder = cluster.directory / made.name_next().id
        folder.mkdir()
        (folder / "refuse").touch()
        made.start()
    assert not folder.exists()
    assert list(LocalCluster.open(cluster.directory).nodes) == ["n1", "n2", "n3"]
