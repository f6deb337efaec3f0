"""`kvnode serve --join`: the cluster.toml of a node that is not a member yet."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from kvnode.cli.arguments import parse
from kvnode.cli.cluster.joining import prepare, require_key
from kvnode.cli.commands import COMMANDS
from kvnode.cli.errors import CommandError, UsageError
from kvnode.runtime.settings import config
from kvnode.runtime.topology_codec import encode_topology
from kvproto.formats.reasons import Reason
from tests.support.certificates import Authority
from tests.support.fakes.admin_service import FakeNode, Refusal
from tests.support.processes.nodes import free_base


@pytest.fixture
def seed() -> Iterator[str]:
    born = config.initial_topology(config.default_config(3), b"c" * 16)
    with FakeNode(topology=encode_topology(born)) as node:
        yield node.address


def made(file: Path, *words: str) -> config.ClusterConfig:
    arguments = parse("serve", COMMANDS["serve"], ["--node", "n4", "--config", str(file), *words])
    assert prepare(arguments) == file
    return config.load(file)


def test_join_writes_the_current_members_and_the_new_node(seed: str, tmp_path: Path) -> None:
    now = made(tmp_path / "cluster.toml", "--join", seed, "--address", "h:7")
    assert [(node.id, node.address) for node in now.nodes][2:] == [
        ("n3", "127.0.0.1:7003"), ("n4", "h:7"),
    ]  # fmt: skip


def test_join_reuses_its_cluster_toml_when_no_seed_is_reachable(seed: str, tmp_path: Path) -> None:
    file = tmp_path / "cluster.toml"
    first = made(file, "--join", seed, "--address", "h:7")
    assert made(file, "--join", f"127.0.0.1:{free_base(1)}", "--address", "h:7") == first


def test_join_keeps_the_limits_in_an_existing_file(seed: str, tmp_path: Path) -> None:
    file = tmp_path / "cluster.toml"
    file.write_text(config.render(config.default_config(3)) + "\n[limits]\nvalue_bytes = 7\n")
    assert made(file, "--join", seed, "--address", "h:7").limits.value_bytes == 7


def test_join_reports_a_missing_address_or_an_unreachable_seed(seed: str, tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="--join needs --address"):
        made(tmp_path / "cluster.toml", "--join", seed)
    with pytest.raises(CommandError, match="no node answers at"):
        made(tmp_path / "cluster.toml", "--join", f"127.0.0.1:{free_base(1)}", "--address", "h:7")


def test_a_node_joins_with_the_files_of_a_kubernetes_secret(tmp_path: Path) -> None:
    files = Authority(tmp_path / "certs").node("n4")
    _, key = (file.rename(file.with_stem("tls")) for file in files)
    words = ("--join", f"127.0.0.1:{free_base(1)}", "--address", "h:7")
    with pytest.raises(CommandError, match="no node answers at"):  # The files were accepted.
        made(tmp_path / "cluster.toml", *words)
    key.unlink()
    with pytest.raises(CommandError, match=r"tls\.key cannot be read"):
        made(tmp_path / "cluster.toml", *words)


def test_join_at_a_members_address_says_how_to_reuse_it(seed: str, tmp_path: Path) -> None:
    with pytest.raises(CommandError, match="start the new machine as n3 with an empty data"):
        made(tmp_path / "cluster.toml", "--join", seed, "--address", "127.0.0.1:7003")
    assert not (tmp_path / "cluster.toml").exists()


def test_join_without_certificates_says_where_they_belong(tmp_path: Path) -> None:
    def refuse(_):
        raise Refusal(grpc.StatusCode.UNAUTHENTICATED, "use --certs", Reason.TLS_REQUIRED)

    with FakeNode(more={"GetTopology": refuse}) as node, pytest.raises(CommandError) as caught:
        made(tmp_path / "cluster.toml", "--join", node.address, "--address", "h:7")
    assert str(caught.value).endswith(f"n4.crt and n4.key into the directory {tmp_path}/certs/")


def test_a_joining_node_without_a_key_is_only_advised_to_copy_it(tmp_path: Path) -> None:
    with pytest.raises(CommandError, match="is missing: copy it from another node") as caught:
        require_key(tmp_path / "cluster.toml")
    assert "--key" not in str(caught.value)
    (tmp_path / "cluster.key").touch()
    require_key(tmp_path / "cluster.toml")


@pytest.mark.parametrize("regions", [("eu",), ("eu", "us"), ("default", "us")])
def test_join_leaves_the_region_open_and_describes_the_cluster_unchanged(regions, tmp_path):
    text = "".join(
        f'[region.{name}]\n[[node]]\nid = "{name}1"\naddress = "{name}:1"\nregion = "{name}"\n'
        for name in regions
    )
    running = config.parse(text)
    with FakeNode(topology=encode_topology(config.initial_topology(running, b"c" * 16))) as node:
        now = made(tmp_path / "cluster.toml", "--join", node.address, "--address", "h:7")
    assert [each.region for each in now.nodes] == [*regions, "*"]
    assert (now.regions, now.keyspaces) == (running.regions, running.keyspaces)
    assert config.initial_topology(now, b"c" * 16).member("n4").region == regions[0]


def test_a_refused_join_cites_no_file_that_was_not_written(seed: str, tmp_path: Path) -> None:
    with pytest.raises(CommandError, match=r"^n4 cannot join kvnode: node n1 serves metrics on"):
        made(tmp_path / "cluster.toml", "--join", seed, "--address", "127.0.0.1:8001")
    assert not (tmp_path / "cluster.toml").exists()
