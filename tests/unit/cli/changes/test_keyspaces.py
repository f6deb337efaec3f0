"""`kvnode keyspace create`, `alter`, `drop` and `list`: their requests and output."""

from __future__ import annotations

import io
import json
import sys
from collections.abc import Iterator

import pytest

import kvclient
from kvclient._admin import confirmations
from kvnode.cli.changes import commands, keyspaces
from kvnode.cli.cluster.local import LocalCluster
from kvnode.core.ring.topology import Consistency, Durability, Evict, Resolve
from kvnode.lifecycle.cluster_key import load
from kvnode.runtime.settings import config
from kvproto import kv_pb2
from tests.support.fakes.admin_service import FakeNode
from tests.support.processes.nodes import free_base
from tests.unit.cli.builders import Run

pytestmark = pytest.mark.slow


class KeyspaceCluster:
    """A fake one-node cluster that applies every keyspace change."""

    def __init__(self, cluster_id: bytes = b"c" * 16, *, port: int = 0) -> None:
        self.asked: list[kv_pb2.Change] = []
        self.kept = [0]
        """The number of pending hints at each poll. The last entry repeats."""
        self.plan = kv_pb2.TopologyPlan(epoch=1)
        self.node = FakeNode(
            kv_pb2.Status(node="n1", epoch=1, state="up", hlc=1 << 60, records=12_345),
            port=port,
            more={
                "ChangeTopology": self._change,
                "GetConvergence": self._convergence,
                "PlanTopology": lambda _: self.plan,
            },
        )
        usual = kv_pb2.Keyspace(
            name="default", n=1, r=1, w=1, sloppy=True, resolve="majority", durability="fsync"
        )
        self.node.topology = kv_pb2.Topology(
            cluster_id=cluster_id, name="far", epoch=1, partitions=1, walk_length=1, walk=[1],
            members=[
                kv_pb2.Member(id="n1", number=1, address=self.node.address, rack="default",
                              weight=1.0, state="joined"),
            ],
            next_number=2, keyspaces=[usual],
        )  # fmt: skip

    def _change(self, data: bytes) -> kv_pb2.ChangeTopologyResponse:
        for change in kv_pb2.ChangeTopologyRequest.FromString(data).changes:
            self._apply(change)
        self.node.topology.epoch += 1
        self.node.status.epoch = self.node.topology.epoch
        return kv_pb2.ChangeTopologyResponse(epoch=self.node.topology.epoch)

    def _apply(self, change: kv_pb2.Change) -> None:
        self.asked.append(change)
        known = {each.name: each for each in self.node.topology.keyspaces}
        known.pop(change.drop_keyspace, None)
        for reported in (change.create_keyspace, change.alter_keyspace):
            if reported.name:
                made = kv_pb2.Keyspace()
                made.CopyFrom(known.get(reported.name, known["default"]))
                # Both messages use the same field numbers.
                made.MergeFromString(reported.SerializeToString())
                known[reported.name] = made
        if name := change.set_isolation.name:
            known[name].skip_isolation = not change.set_isolation.isolate_commands
        for field, value in change.set_feed.ListFields():
            setattr(known[change.set_feed.name], field.name, value)
        for field, value in change.set_limit.ListFields():
            setattr(known[change.set_limit.name], field.name, value)
        for field, value in change.set_regions.ListFields():
            setattr(known[change.set_regions.name], field.name, value)
        del self.node.topology.keyspaces[:]
        self.node.topology.keyspaces.extend(known.values())

    def _convergence(self, _: bytes) -> kv_pb2.Convergence:
        pending = self.kept.pop(0) if len(self.kept) > 1 else self.kept[0]
        hints = [kv_pb2.HintLedger(owner="n2", pending=pending)] if pending else []
        epoch = self.node.topology.epoch
        return kv_pb2.Convergence(epoch=epoch, hints=hints, partition=[0], n=[1], root=[1])


@pytest.fixture
def far() -> Iterator[KeyspaceCluster]:
    changing = KeyspaceCluster()
    with changing.node:
        yield changing


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyspaces, "_POLL_S", 0.001)


def test_keyspace_create_passes_on_its_options(run: Run, far: KeyspaceCluster) -> None:
    words = "--w 1 --strict --resolve Siblings --ttl 3600 --durability PERIODIC"
    status, out, output = run(
        "keyspace", "create", "carts", *words.split(), "--seeds", far.node.address
    )
    assert (status, output) == (0, "")
    assert out == (
        "made keyspace carts: n = 1, r = 1, w = 1, sloppy = false, resolve = siblings, "
        "ttl = 3600, durability = periodic, isolate_commands = true\n"
    )
    assert far.asked[0].create_keyspace == kv_pb2.KeyspaceSettings(
        name="carts", w=1, sloppy=False, resolve="siblings", ttl_ms=3_600_000, durability="periodic"
    )


def test_keyspace_alter_changes_only_the_given_settings(run: Run, far: KeyspaceCluster) -> None:
    assert run("keyspace", "alter", "default", "--ttl", "0", "--seeds", far.node.address)[0] == 0
    assert far.asked[0].alter_keyspace == kv_pb2.KeyspaceSettings(name="default", ttl_ms=0)
    status, _, output = run("keyspace", "alter", "default", "--seeds", far.node.address)
    assert (status, "specify at least one setting to change" in output) == (2, True)


def test_changing_n_shows_a_plan_and_requires_confirmation(run: Run, far: KeyspaceCluster) -> None:
    far.plan = kv_pb2.TopologyPlan(
        epoch=1, copies=256, copies_total=768, bytes=10**9, seconds_idle=60, seconds_busy=240
    )
    words = ("keyspace", "alter", "default", "--n", "3", "--ttl", "60", "--seeds", far.node.address)
    status, out, output = run(*words)
    assert (status, far.asked, "pass --yes" in output) == (2, [], True)
    assert out.splitlines()[-1].startswith(
        "256 of 768 partition replicas to move, 1.0 GB: about 60 s"
    )
    status, out, output = run(*words, "--yes")
    assert (status, output) == (0, "")
    numbers, others = far.asked
    assert numbers.alter_keyspace == kv_pb2.KeyspaceSettings(name="default", n=3)
    assert others.alter_keyspace == kv_pb2.KeyspaceSettings(name="default", ttl_ms=60_000)
    assert out.splitlines()[-1].startswith("changed keyspace default: n = 3, ")


def test_alter_that_fails_halfway_reports_the_part_that_was_changed(
    run: Run, far: KeyspaceCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise kvclient.Unavailable("nothing was changed: n1: no majority")

    monkeypatch.setattr(kvclient.Client, "alter_keyspace", refuse)
    words = ("keyspace", "alter", "default", "--w", "1", "--ttl", "60", "--seeds", far.node.address)
    status, _, output = run(*words)
    assert (status, len(far.asked)) == (1, 1)
    assert "the change of w was accepted" in output and "no majority" in output
    assert "nothing was changed" not in output


def test_changing_w_needs_no_confirmation(run: Run, far: KeyspaceCluster) -> None:
    where = ("--seeds", far.node.address)
    assert run("keyspace", "alter", "default", "--w", "1", *where)[0] == 0
    assert far.asked[0].alter_keyspace == kv_pb2.KeyspaceSettings(name="default", w=1)


def test_alter_strict_waits_until_all_hints_are_delivered(run: Run, far: KeyspaceCluster) -> None:
    far.kept = [7, 3, 0]
    status, out, _ = run("keyspace", "alter", "default", "--strict", "--seeds", far.node.address)
    assert (status, far.kept) == (0, [0])
    assert out.splitlines()[1] == "keyspace default is strict: all hints are delivered"


def test_alter_strict_names_the_nodes_with_hints_when_it_times_out(
    run: Run, far: KeyspaceCluster
) -> None:
    far.kept = [7]
    flags = ("--strict", "--timeout", "0.2", "--seeds", far.node.address)
    status, out, output = run("keyspace", "alter", "default", *flags)
    assert (status, out.startswith("changed keyspace default: ")) == (1, True)
    assert (
        "is not strict until all hints are delivered: n1 has undelivered hints: 7 for n2" in output
    )


def test_keyspace_drop_warns_and_requires_confirmation(
    run: Run, far: KeyspaceCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    where = ("--seeds", far.node.address)
    assert run("keyspace", "create", "carts", *where)[0] == 0
    monkeypatch.setattr(sys, "stdin", io.StringIO("y\n"))
    status, out, output = run("keyspace", "drop", "carts", *where)
    assert (status, len(far.asked)) == (2, 1)
    assert out.splitlines() == [
        "This permanently deletes keyspace carts and all its data",
        "(the cluster stores 12,345 records in 2 keyspaces, counting every replica)",
    ]
    assert "pass --yes" in output
    assert run("keyspace", "drop", "carts", "--yes", *where) == (0, "dropped keyspace carts\n", "")
    assert far.asked[1].drop_keyspace == "carts"


def test_dropping_an_unknown_keyspace_suggests_a_similar_name(
    run: Run, far: KeyspaceCluster
) -> None:
    status, _, output = run("keyspace", "drop", "defualt", "--yes", "--seeds", far.node.address)
    assert (status, far.asked) == (1, [])
    assert output == "kvnode: keyspace 'defualt' does not exist: did you mean 'default'?\n"


def test_keyspace_list_prints_a_table_or_json(run: Run, far: KeyspaceCluster) -> None:
    where = ("--seeds", far.node.address)
    run("keyspace", "create", "carts", "--ttl", "60", "--strict", *where)
    header, *rows = (line.split("\t") for line in run("keyspace", "list", *where)[1].splitlines())
    assert header == [
        "keyspace",
        "n",
        "r",
        "w",
        "sloppy",
        "resolve",
        "ttl",
        "durability",
        "isolate_commands",
        "feed",
        "notify_keyspace_events",
        "consistency",
        "home",
        "max_bytes",
        "evict",
        "size",
        "hit_rate",
        "evictions",
    ]
    assert rows == [
        ["default", "1", "1", "1", "true", "majority", "-", "fsync", "true", *["-"] * 9],
        ["carts", "1", "1", "1", "false", "majority", "60", "fsync", "true", *["-"] * 9],
    ]
    shown = json.loads(run("keyspace", "list", "--json", *where)[1])
    assert (shown["cluster"], shown["epoch"]) == ("far", 2)
    assert shown["keyspaces"][1] == {
        "name": "carts", "n": 1, "r": 1, "w": 1, "sloppy": False, "resolve": "majority",
        "ttl": 60, "durability": "fsync", "isolate_commands": True,
        "feed": None, "notify_keyspace_events": None,
        "max_bytes": None, "evict": None, "usage": None, "consistency": "global", "home": None,
    }  # fmt: skip


def test_a_keyspace_change_updates_the_local_cluster_toml(run: Run, cluster: LocalCluster) -> None:
    own = KeyspaceCluster(load(cluster.directory).cluster_id, port=cluster.nodes["n1"].port)
    with own.node:
        status, _, output = run("keyspace", "create", "carts", "--data", cluster.directory)
    assert (status, output) == (0, "")
    now = config.load(cluster.directory / "cluster.toml")
    assert [each.name for each in now.keyspaces] == ["default", "carts"]


def test_a_keyspace_change_succeeds_even_if_cluster_toml_cannot_be_updated(
    run: Run, cluster: LocalCluster
) -> None:
    own = KeyspaceCluster(load(cluster.directory).cluster_id, port=cluster.nodes["n1"].port)
    file = cluster.directory / "cluster.toml"
    file.write_text(f"{file.read_text()}\n[limits]\nvalue_byte = 7\n")
    with own.node:
        status, _, output = run("keyspace", "create", "carts", "--data", cluster.directory)
    assert (status, len(own.asked)) == (0, 1)
    assert f"could not update {file}, which is now out of date: " in output
    assert 'did you mean "value_bytes"?' in output


def test_keyspace_list_reports_an_unreachable_cluster(run: Run) -> None:
    status, _, output = run("keyspace", "list", "--seeds", f"127.0.0.1:{free_base(1)}")
    assert (status, "no node answers" in output) == (1, True)


def test_resolve_and_durability_options_accept_the_values_of_cluster_toml() -> None:
    assert tuple(Resolve) == commands.RESOLVE
    assert tuple(Durability) == commands.DURABILITY
    assert tuple(Evict) == commands.EVICT
    assert tuple(Consistency) == commands.CONSISTENCY


def test_feed_and_notification_flags_reach_cluster_toml(run: Run, cluster: LocalCluster) -> None:
    own = KeyspaceCluster(load(cluster.directory).cluster_id, port=cluster.nodes["n1"].port)
    file = cluster.directory / "cluster.toml"
    with own.node:
        for verb, feed_s, flags in (("create", 90, "xE"), ("alter", 0, "")):
            options = f"--feed={feed_s}", "--notify-keyspace-events", flags
            assert run("keyspace", verb, "cache", *options, "--data", cluster.directory)[0] == 0
            cache = config.load(file).keyspaces[1]
            assert (cache.feed_s, cache.notify_keyspace_events) == (feed_s, flags)
            assert ("feed =" in file.read_text()) is bool(feed_s)


def test_isolation_is_turned_off_and_on_and_cluster_toml_names_it_only_while_off(
    run: Run, cluster: LocalCluster
) -> None:
    own = KeyspaceCluster(load(cluster.directory).cluster_id, port=cluster.nodes["n1"].port)
    file = cluster.directory / "cluster.toml"
    with own.node:
        for words, is_on in (
            ("create cache --no-isolate-commands", False),
            ("alter cache --ttl 60", False),
            ("alter cache --isolate-commands", True),
        ):
            status, out, _ = run("keyspace", *words.split(), "--data", cluster.directory)
            assert (status, f"isolate_commands = {json.dumps(is_on)}" in out) == (0, True)
            assert [each.isolate_commands for each in config.load(file).keyspaces] == [True, is_on]
            assert ("isolate_commands" in file.read_text()) is not is_on


def test_the_size_limit_is_in_cluster_toml_only_while_it_is_set(run: Run, cluster: LocalCluster):
    own = KeyspaceCluster(load(cluster.directory).cluster_id, port=cluster.nodes["n1"].port)
    file = cluster.directory / "cluster.toml"
    with own.node:
        for verb, mb, evict in (("create", 5, Evict.LRU), ("alter", 0, Evict.NONE)):
            options = f"--max-bytes={mb}MB", f"--evict={evict}"
            assert run("keyspace", verb, "cache", *options, "--data", cluster.directory)[0] == 0
            cache = config.load(file).keyspaces[1]
            assert (cache.max_bytes, cache.evict) == (mb * 1_000_000, evict)
            assert [key in file.read_text() for key in ("max_bytes =", "evict =")] == [mb > 0] * 2


@pytest.mark.parametrize("size", ["", "-1", "5XB", "MB", "0.5", "1e6", "99999999TB"])
def test_a_malformed_size_is_a_usage_error(run: Run, far: KeyspaceCluster, size: str) -> None:
    status, _, output = run(
        "keyspace", "create", "c", f"--max-bytes={size}", "--seeds", far.node.address
    )
    assert (status, "such as 5000000, 5MB" in output) == (2, True)


def test_keyspace_list_shows_the_usage_of_a_limited_keyspace(run: Run, far: KeyspaceCluster):
    where = ("--seeds", far.node.address)
    run("keyspace", "alter", "default", "--max-bytes", "1.5 kib", "--evict", "LRU", *where)
    far.node.status.keyspaces.add(name="default", bytes=900, hits=3, misses=1, evictions=7)
    assert run("keyspace", "list", *where)[1].split()[-5:] == ["1536", "lru", "900", "75.0%", "7"]
    (shown,) = json.loads(run("keyspace", "list", "--json", *where)[1])["keyspaces"]
    assert shown["usage"]["hit_rate"] == 0.75


def test_create_and_alter_set_the_level_and_the_home(far, run):
    where = "carts", "--seeds", far.node.address
    out = run("keyspace", "create", *where, "--consistency=LOCAL", "--home=EU")[1]
    assert out.endswith("consistency = local, home = EU\n")
    out = run("keyspace", "alter", *where, "--consistency=each", "--home=")[1]
    assert out.endswith("consistency = each\n")


def test_eviction_without_a_limit_prints_a_note(far, run):
    alter = "keyspace", "alter", "default", "--seeds", far.node.address
    assert "nothing is evicted" in run(*alter, "--evict=lru")[2]
    assert "nothing is evicted" not in run(*alter, "--max-bytes=1MB")[2]


@pytest.mark.parametrize("flag", ["--n=4", "--w=2", "--consistency=each"])
def test_alter_fails_if_its_change_is_cancelled(far, run, monkeypatch, flag):
    monkeypatch.setattr(far, "_apply", far.asked.append)
    status, out, error = run(
        "keyspace", "alter", "default", flag, "--yes", "--seeds", far.node.address
    )
    assert (status, "changed" in out) == (1, False)
    assert error.endswith(f"instead of {flag.partition('=')[2]}\n")


@pytest.mark.parametrize(
    "words",
    [
        "keyspace create carts",
        "keyspace alter default --ttl 5",
        "keyspace alter default --w 1",
        "keyspace drop default --yes",
        "user add ada --read",
        "user alter ada --no-rights",
        "user remove ada",
        "set n1 --weight 1 --yes",
        "transfers --pause",
    ],
)
def test_every_change_names_the_nodes_that_have_not_applied_it(far, run, monkeypatch, words):
    monkeypatch.setattr(confirmations, "GRACE_S", 0.01)
    with FakeNode(kv_pb2.Status(node="n2", epoch=1, state="up", hlc=1 << 60)) as cut_off:
        far.node.topology.members.add(id="n2", number=2, address=cut_off.address, state="joined")
        cut_off.topology.CopyFrom(far.node.topology)
        far.node.status.peers.add(node="n2", state="down")
        status, _, error = run(*words.split(), "--seeds", far.node.address)
    assert "warning: n2 has not confirmed the change" in error
    assert status == (4 if words.startswith(("keyspace drop", "user alter", "user remove")) else 0)
