"""A cluster of each release is upgraded one node at a time while it serves.

The releases are listed in tests/support/processes/releases.py. The released client writes the data
and the released command takes the backups, so both have the formats that users have.
"""

from __future__ import annotations

import functools
import json
import random
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import grpc
import pytest

import kvclient
import kvnode
from kvnode.cli.cluster.local import LocalCluster
from kvnode.core.ring.assignment.components import connected
from kvproto import kv_pb2
from tests.support.clients.resp import RespClient, packed
from tests.support.clients.wire import call, conditional
from tests.support.processes import upgrade_client
from tests.support.processes.nodes import (
    NO_SUSPICION,
    PATIENT_CLIENT,
    Nodes,
    finished,
    grown,
    until,
)
from tests.support.processes.operator import Operator, three_nodes
from tests.support.processes.releases import RELEASES, TODAY, Tree, unpack
from tests.support.processes.upgrade_client import KEYS
from tests.support.scale import is_soak
from tests.support.tiers import long_except
from tests.support.workloads.unique_keys import writing_unique_keys

pytestmark = pytest.mark.slow


CARTS = '\n[keyspace.carts]\nresolve = "siblings"\n'
MAKE_FIRST_KEY = """
from pathlib import Path
from kvnode.runtime import birth
birth.create(Path(sys.argv[1]))
"""
"""Writes cluster.key in the format of 0.1.0."""

Trees = Callable[[str], Tree]
Released = Callable[..., Nodes]


@pytest.fixture(scope="module")
def trees(tmp_path_factory: pytest.TempPathFactory) -> Trees:
    """Return a function that returns the source of a release."""
    return functools.cache(lambda name: unpack(RELEASES[name], tmp_path_factory.mktemp("release")))


@pytest.fixture
def released(cluster: Callable[..., Nodes], trees: Trees) -> Released:
    """Return a function that creates a cluster of a release, and by default starts it."""

    def make(name: str, count: int = 3, *, settings: str = "", start: bool = True) -> Nodes:
        serve = trees(name).kvnode("serve")
        nodes = cluster(count, start=False, settings=CARTS + settings, program=serve)
        if name == "0.1.0":
            (nodes.local.directory / "cluster.key").unlink()
            run(trees(name).python(MAKE_FIRST_KEY, nodes.local.directory))
        if start:
            nodes.start()
            nodes.wait_linked()
        return nodes

    return make


def run(command: Sequence[str]) -> str:
    """Run a command that must succeed, and return its standard output."""
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def run_today(nodes: Nodes, *arguments: object) -> str:
    """Run today's command on a cluster. It must succeed."""
    status, output = nodes.run(*map(str, arguments))
    assert status == 0, output
    return output


def check_today(nodes: Nodes, kinds: Sequence[str]) -> None:
    """Read all data with a new client of today's version."""
    with nodes.client(timeout=20) as db:
        upgrade_client.run(db, "check", kinds)


@contextmanager
def working_client(
    nodes: Nodes | Operator, tree: Tree, prefix: str, action: str = "work"
) -> Iterator[list[str]]:
    """Keep a client of that version working. The list receives its output at the end."""
    pipe, command = subprocess.PIPE, tree.client(nodes.seeds, action, prefix)
    process = subprocess.Popen(
        command, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True
    )
    with finished(process):
        assert process.stdout is not None
        first_line = process.stdout.readline()
        assert first_line == "started\n", first_line + process.stdout.read()
        yield (lines := [])
        output, _ = process.communicate("", timeout=60)
        assert process.returncode == 0, output
        lines += output.splitlines()


def start_upgraded(nodes: Nodes, name: str) -> None:
    """Start today's version on the data directory of a stopped node."""
    nodes.local = LocalCluster(nodes.local.directory)
    nodes.start(name)


def upgrade(nodes: Nodes, name: str) -> None:
    nodes.stop(name)
    start_upgraded(nodes, name)
    nodes.wait_linked()


def versions(nodes: Nodes) -> dict[str, str]:
    """Return the version of each node, as `kvnode status` reports it."""
    status = json.loads(run_today(nodes, "status", "--json"))
    return {node["id"]: node["version"] for node in status["nodes"]}


def assert_no_node_crashed(nodes: Nodes, names: Sequence[str] = ()) -> None:
    for name in names or nodes.ids:
        assert nodes.pid(name)
        assert "Traceback" not in nodes.log(name)


def assert_conditional_calls_are_refused(nodes: Nodes) -> None:
    """Check the error that today's client raises if all nodes run an earlier release."""
    with kvclient.Client(nodes.seeds, timeout=20, bounds=PATIENT_CLIENT) as db:
        assert db.get("conditional") is None
        # The call retries until its timeout, and is uncertain if that interrupts a retry.
        errors = (kvclient.Unavailable, kvclient.Uncertain)
        with pytest.raises(errors, match="does not support conditional calls: upgrade all nodes"):
            db.put_if("conditional", b"v", absent=True, timeout=3.0)
        assert db.get("conditional", r=3) is None


def make_files(directory: Path) -> Path:
    """Create files for `kvnode load`, one of which is large enough to be stored in parts."""
    directory.mkdir()
    (directory / "small.txt").write_text("small")
    (directory / "parts.bin").write_bytes(random.Random(0).randbytes(2_500_000))
    return directory


*EARLIER, LATEST = RELEASES


def test_the_latest_release_is_upgraded_on_separate_machines(trees: Trees, tmp_path: Path) -> None:
    """The steps are those of docs/operate/upgrades.md, on a cluster without TLS."""
    release, old, files = RELEASES[LATEST], trees(LATEST), make_files(tmp_path / "files")
    with ExitStack() as stack:
        operator = Operator(tmp_path, stack, is_secured=False)
        operator.program, seeds = old.kvnode(), f"--seeds {operator.seeds}"
        operator.deploy(three_nodes() + CARTS)
        run(old.client(operator.seeds, "write", *release.kinds))
        operator.run(f"kvnode load {files}", flags=seeds)
        operator.program = TODAY.kvnode()

        def shown() -> dict[str, tuple[str, str]]:
            nodes = json.loads(operator.run("kvnode status --json", flags=seeds))["nodes"]
            return {node["id"]: (node["state"], node["version"]) for node in nodes}

        def reasons_not_ready() -> list[str | None]:
            printed = operator.run("kvnode status --json --check", flags=seeds)
            return [node["why_not_ready"] for node in json.loads(printed)["nodes"]]

        expected = dict.fromkeys(operator.nodes, ("up", release.reports))
        with working_client(operator, old, "old"), working_client(operator, TODAY, "new"):
            for node in expected:
                operator.stop(node)
                operator.restart(node)
                expected[node] = "up", kvnode.__version__
                until(lambda: shown() == expected, what=f"the return of {node}")
                until(lambda: not any(reasons_not_ready()), what=f"the readiness of {node}")
                with operator.client() as db:
                    upgrade_client.run(db, "check", release.kinds)
        run(old.client(operator.seeds, "check", *release.kinds))
        run(old.kvnode("verify", files, "--seeds", operator.seeds))
        operator.run(f"kvnode verify {files}", flags=seeds)
        assert not any("Traceback" in operator.log(node) for node in expected)


@pytest.mark.long
def test_old_and_new_clients_share_typed_keys_through_an_upgrade_and_a_downgrade(
    released: Released, trees: Trees
) -> None:
    nodes = released(LATEST)
    old = nodes.local
    with (
        working_client(nodes, trees(LATEST), "old", "share") as of_old,
        working_client(nodes, TODAY, "new", "share") as of_new,
        nodes.client(timeout=20) as db,
    ):

        def turns() -> int:
            return int(db.hash("shared counts").get("turns") or 0)

        for local in (LocalCluster(old.directory), old):
            for node in nodes.ids:
                nodes.stop(node)
                nodes.local = local
                nodes.start(node)
                nodes.wait_linked()
                goal = turns() + 20
                until(lambda goal=goal: turns() >= goal, what="calls on the mixed cluster")
    assert {*versions(nodes).values()} == {RELEASES[LATEST].reports}
    done = {"old": json.loads(of_old[-1]), "new": json.loads(of_new[-1])}
    pushed, popped = (
        [job.encode() for each in done.values() for job in each[what]]
        for what in ("pushed", "popped")
    )
    uncertain, increments = (sum(x[n] for x in done.values()) for n in ("uncertain", "increments"))
    print(f"{len(pushed)} pushes, {increments} increments, {uncertain} uncertain calls")
    with nodes.client(timeout=20) as db:
        last = {f"{prefix}{each['turns']}".encode() for prefix, each in done.items()}
        for handle in (db.hash("shared cart"), db.set("shared tags")):
            assert {*handle} == last
        assert {*dict(db.sorted_set("shared ranks").items())} == last
        assert 0 <= int(db.hash("shared counts")["turns"]) - increments <= uncertain
        jobs = [*popped, *db.list("shared jobs")]
    assert len(jobs) == len({*jobs})
    assert len({*pushed} ^ {*jobs}) <= uncertain
    assert_no_node_crashed(nodes)


@pytest.mark.long
def test_data_that_was_written_after_an_upgrade_survives_a_downgrade_under_load(
    released: Released, trees: Trees
) -> None:
    nodes, kinds = released(LATEST), RELEASES[LATEST].kinds
    old = nodes.local
    with working_client(nodes, trees(LATEST), "old"), working_client(nodes, TODAY, "new"):
        for node in nodes.ids:
            upgrade(nodes, node)
        run(TODAY.client(nodes.seeds, "write", *kinds))
        nodes.local = old
        for node in nodes.ids:
            nodes.stop(node)
            nodes.start(node)
            nodes.wait_linked()
            check_today(nodes, kinds)
    assert {*versions(nodes).values()} == {RELEASES[LATEST].reports}
    run(trees(LATEST).client(nodes.seeds, "check", *kinds))
    assert_no_node_crashed(nodes)


@pytest.mark.parametrize("name", long_except(EARLIER, EARLIER[0], EARLIER[-1]))
def test_a_rolling_upgrade_keeps_all_data_and_serves_old_and_new_clients(
    name: str, released: Released, trees: Trees, tmp_path: Path
) -> None:
    release, old, nodes = RELEASES[name], trees(name), released(name)
    files = make_files(tmp_path / "files")
    run(old.client(nodes.seeds, "write", *release.kinds))
    run(old.kvnode("load", files, "--seeds", nodes.seeds))
    if "conditionals" not in release.kinds:
        assert_conditional_calls_are_refused(nodes)
    expected = dict.fromkeys(nodes.ids, release.reports)
    with working_client(nodes, old, "old"), working_client(nodes, TODAY, "new"):
        for node in nodes.ids:
            upgrade(nodes, node)
            expected[node] = kvnode.__version__
            assert versions(nodes) == expected
            check_today(nodes, release.kinds)
    run(old.client(nodes.seeds, "check", *release.kinds))
    run(old.kvnode("verify", files, "--seeds", nodes.seeds))
    run_today(nodes, "verify", files)
    assert_no_node_crashed(nodes)


@pytest.mark.long
@pytest.mark.timeout(1_200)
def test_an_upgraded_cluster_is_regrouped_grown_and_shrunk_with_a_node_killed_in_each_step(
    released: Released, trees: Trees
) -> None:
    """A soak goes from 12 nodes to 15 and 11. Otherwise six nodes are only regrouped."""
    count, kinds = 12 if is_soak() else 6, RELEASES["0.4.0"].kinds
    nodes, old = released("0.4.0", count), trees("0.4.0")
    run(old.client(nodes.seeds, "write", *kinds))
    with ExitStack() as stack:
        stack.enter_context(grown(nodes))
        db = stack.enter_context(nodes.client(timeout=60))
        stack.enter_context(working_client(nodes, old, "old"))
        stack.enter_context(writing_unique_keys(db))
        walks = db.topology.walks
        status, printed = nodes.run("plan", "regroup")
        assert status != 0
        assert "regrouping needs version 0.5.0 or later on every node" in printed
        for name in nodes.ids:
            (nodes.kill if name == "n2" else nodes.stop)(name)
            start_upgraded(nodes, name)
            nodes.wait_linked()
        assert db.transfers().is_over
        assert db.topology.walks == walks

        def change(victim: str, words: str) -> list[int]:
            """Run a command while a node is killed and restarted. Return the groups' sizes."""
            flags = "--yes", "--data", str(nodes.local.directory)
            with finished(nodes.command(*words.split(), *flags)) as command:
                until(
                    lambda: command.poll() is not None or not db.transfers().is_over,
                    what="the start of the move",
                )
                nodes.kill(victim)
                start_upgraded(nodes, victim)
                output, _ = command.communicate(timeout=600)
                assert command.returncode == 0, output
            db.wait_converged(timeout=300)
            upgrade_client.run(db, "check", kinds)
            numbers = {member.number for member in db.topology.members}
            return sorted(map(len, connected(db.topology.walks, numbers)))

        assert change("n3", "regroup") == [3] * (count // 3)
        if is_soak():
            assert change("n5", "add and add and add") == [3] * 5
            sizes = change("n6", "remove n1 and remove n7 and remove n11 and remove n14")
            assert sum(sizes) == 11
            assert 3 <= sizes[0] <= sizes[-1] <= 5


# ---- 0.1.0 --------------------------------------------------------------------------------------


@pytest.mark.long
def test_cluster_changes_wait_until_no_node_runs_0_1_0(released: Released, trees: Trees) -> None:
    nodes = released("0.1.0")
    directory = nodes.local.directory
    with ExitStack() as stack:
        db = stack.enter_context(nodes.client())
        upgrade_client.write_values(db)
        stack.enter_context(working_client(nodes, trees("0.1.0"), "old"))
        for name in nodes.ids:
            # Each call retries until its timeout, and is uncertain if that interrupts a retry.
            with ThreadPoolExecutor(2) as pool:
                changes = [
                    pool.submit(db.create_keyspace, "default", timeout=2.0),
                    pool.submit(db.alter_keyspace, "default", n=2, timeout=2.0),
                ]
            for change in changes:
                with pytest.raises(
                    (kvclient.Unavailable, kvclient.Uncertain), match="node's version"
                ):
                    change.result()
            assert {nodes.status(each).epoch for each in nodes.ids} == {1}
            upgrade(nodes, name)
        db.create_keyspace("orders")
        stack.callback(lambda: LocalCluster.open(directory).stop(["n4"]))
        run_today(nodes, "add", "--yes")
        db.keyspace("orders").put("k", b"v")
        upgrade_client.check_values(db)


def test_collections_wait_for_a_node_newer_than_0_1_0(released: Released) -> None:
    """A node of 0.1.0 stores the entries that it is sent, and keeps them apart from plain keys."""
    nodes = released("0.1.0")
    with kvclient.Client(nodes.seeds, timeout=20, bounds=PATIENT_CLIENT) as db:
        room = db.collection("room")
        db.put("k", b"plain")
        with pytest.raises(kvclient.Unavailable, match="upgrade"):
            room.put("k", b"v", timeout=2.0)
        upgrade(nodes, "n1")
        results = room.put_many({key: key.encode() for key in KEYS})
        assert all(len(result.acked_by) >= 2 for result in results)
        room.delete("k1")
        db.wait_converged(timeout=30)
        upgrade(nodes, "n2")
        nodes.stop("n1")
        wanted = [None if key == "k1" else key.encode() for key in KEYS]
        assert room.get_many(KEYS) == wanted
        assert db.get_many(["k", *KEYS]) == [b"plain", *[None] * len(KEYS)]


def test_listings_wait_for_a_quorum_of_nodes_newer_than_0_1_0(released: Released) -> None:
    nodes = released("0.1.0")
    with nodes.client() as db:
        db.put_many({key: key.encode() for key in KEYS})
        for name in ("n1", "n2"):
            with pytest.raises(kvclient.Unavailable):
                db.count(timeout=1.0)
            upgrade(nodes, name)
        assert sorted(db.keys()) == sorted(key.encode() for key in KEYS)


# ---- 0.2.0 --------------------------------------------------------------------------------------


def test_listings_are_complete_with_replicas_and_coordinators_of_0_2_0(released: Released) -> None:
    nodes = released("0.2.0")
    names = [b"room%d" % number for number in range(20)]
    with nodes.client(timeout=30) as db:
        db.put_many(dict.fromkeys(names, b"plain"))
        db.keyspace("carts").put("only", b"one")
        for name in names:
            db.collection(name).put("k", name, ttl=3600)
        queue = db.collection("queue")
        queue.put_many({b"%02d" % number: b"job" for number in range(61)})
        queue.delete_range(end="30")
        queue.delete_range(start="31")
        entries = sorted([(b"queue", b"30", b"job"), *((name, b"k", name) for name in names)])
        for upgraded in (None, "n1", "n2"):
            if upgraded is not None:
                upgrade(nodes, upgraded)
            rows = db.collection_rows(r=3)
            assert sorted((name, row.key, row.value) for name, row in rows) == entries
            assert sorted(db.collections(r=3)) == sorted([b"queue", *names])
            assert list(db.keyspace("carts").keys(r=3)) == [b"only"]
            for reverse in (False, True):
                assert list(queue.range(limit=1, reverse=reverse, r=3)) == [(b"30", b"job")]


READ_TYPED_KEYS = """
import kvclient
with kvclient.Client(sys.argv[1], timeout=60) as db:
    assert sorted(db.keys()) == [b"plain", b"tags"] and db.count() == 2
    assert list(db.items()) == [(b"plain", b"v")]
    assert list(db.collections()) == list(db.collection("tags").keys()) == []
    for call in (db.get, db.incr, db.ttl, lambda key: db.get_record(key, explain=True)):
        try:
            sys.exit(f"{call} returned {call('tags')!r}")
        except kvclient.InvalidRequest as error:
            assert "wrong type: the key holds a set" in str(error), error
"""


def test_typed_keys_wait_for_all_nodes_and_are_never_values_for_0_2_0(
    released: Released, trees: Trees, tmp_path: Path
) -> None:
    old, nodes = trees("0.2.0"), released("0.2.0", 2)

    def refusal(*arguments: object) -> str:
        command = old.kvnode(*arguments, "--seeds", nodes.seeds)
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 1, done.stdout + done.stderr
        return done.stderr

    with nodes.client(timeout=60) as db, pytest.raises(kvclient.Unavailable, match="upgrade all"):
        db.set("tags").add("a")
    upgrade(nodes, "n1")
    with RespClient(nodes.local.nodes["n1"].address) as redis:
        assert "n2 runs a version that does not support" in redis("SADD", "tags", "a").text
        upgrade(nodes, "n2")
        until(lambda: redis("SADD", "tags", "a") in (0, 1))
        assert redis("SET", "plain", "v") == b"OK"
        run(old.python(READ_TYPED_KEYS, nodes.seeds))
        run_today(nodes, "backup", tmp_path / "typed")
        assert "newer version" in refusal("restore", tmp_path / "typed", "--into", "refused")

        # The old command cannot interpret a header, but copies it unchanged.
        run(old.kvnode("backup", tmp_path / "old", "--seeds", nodes.seeds))
        run_today(nodes, "restore", tmp_path / "old", "--keyspace", "default", "--into", "copy")
        with nodes.client(timeout=60) as db:
            assert db.keyspace("copy").run_commands([("SMEMBERS", "tags")]) == [[b"a"]]

        assert redis("DEL", "tags") == 1
        run_today(nodes, "backup", tmp_path / "plain", "--keyspace", "default")
        run(old.kvnode("restore", tmp_path / "plain", "--into", "back", "--seeds", nodes.seeds))
    assert_no_node_crashed(nodes)


@pytest.mark.parametrize("name", ["0.2.0", "0.3.0"])
def test_a_backup_and_exports_of_a_release_restore_into_a_new_cluster(
    name: str, released: Released, trees: Trees, cluster: Callable[..., Nodes], tmp_path: Path
) -> None:
    kinds, old, source = RELEASES[name].kinds, trees(name), released(name)
    files, backups = make_files(tmp_path / "files"), tmp_path / "backups"
    run(old.client(source.seeds, "write", *kinds))
    run(old.kvnode("load", files, "--seeds", source.seeds))
    run(old.kvnode("backup", backups, "--seeds", source.seeds))
    run(old.kvnode("export", "--out", tmp_path / "all.jsonl", "--seeds", source.seeds))
    # A table cannot hold the large values, so it gets only the keys with this prefix.
    run(old.kvnode("export", "k", "--out", tmp_path / "some.csv", "--seeds", source.seeds))
    source.stop()
    (snapshot,) = backups.glob("snapshots/*.json")
    assert f'"format": {2 if "typed_keys" in kinds else 1},' in snapshot.read_text()

    restored = cluster()
    run_today(restored, "backup", backups, "--verify")
    run_today(restored, "restore", backups)
    check_today(restored, kinds)
    run_today(restored, "verify", files)
    restored.stop()

    imported = cluster()
    run_today(imported, "import", tmp_path / "some.csv")
    with imported.client() as db:
        kept = [key.encode() for key in KEYS if key not in upgrade_client.DELETED]
        assert dict(db.items()) == {key: key for key in kept}
    run_today(imported, "import", tmp_path / "all.jsonl")
    check_today(imported, [kind for kind in kinds if kind not in ("siblings", "keyspaces")])
    run_today(imported, "verify", files)


@pytest.mark.long
def test_membership_changes_work_before_during_and_after_an_upgrade_from_0_2_0(
    released: Released, trees: Trees
) -> None:
    kinds, old = RELEASES["0.2.0"].kinds, trees("0.2.0")
    nodes = released("0.2.0", 4)
    run(old.client(nodes.seeds, "write", *kinds))
    run(old.kvnode("set", "n1", "--weight", "2", "--yes", "--seeds", nodes.seeds))
    with working_client(nodes, old, "old"):
        for name in ("n1", "n2"):
            upgrade(nodes, name)
        run(old.kvnode("remove", "n4", "--yes", "--seeds", nodes.seeds))
        until(lambda: "n4" not in nodes.local.running(), what="the exit of the removed node")
        check_today(nodes, kinds)
        upgrade(nodes, "n3")
        with nodes.client() as db:
            db.create_keyspace("orders")
            db.keyspace("orders").put("k", b"v")
    check_today(nodes, kinds)
    with nodes.client() as db:
        reported = {name: status.version for name, status in db.status(timeout=60).items()}
    assert reported == dict.fromkeys(("n1", "n2", "n3"), kvnode.__version__)
    assert_no_node_crashed(nodes, ("n1", "n2", "n3"))


def test_certificates_and_users_of_0_2_0_keep_working(released: Released, trees: Trees) -> None:
    old, nodes = trees("0.2.0"), released("0.2.0", start=False)
    directory = nodes.local.directory
    run(old.kvnode("certs", "--data", directory))
    run(old.kvnode("certs", "--user", "ada", "--data", directory))
    nodes.local = LocalCluster(directory, program=old.kvnode("serve"))
    nodes.start()
    create_users = """
import kvclient
with kvclient.Client(sys.argv[1], tls=sys.argv[2], user="admin", timeout=20) as db:
    db.create_user("ada", rights=["read"])
    db.create_user("shop", password="secret", rights=[kvclient.Right("write", "default", "cart:")])
"""
    run(old.python(create_users, nodes.seeds, directory / "certs"))
    # A denied write that was also sent to a second node, which has not answered, is uncertain.
    connect = functools.partial(
        kvclient.Client, tls=directory / "certs", timeout=20, bounds=PATIENT_CLIENT
    )
    for name in nodes.ids:
        nodes.stop(name)
        start_upgraded(nodes, name)
        if name == nodes.ids[1]:  # Nodes of both versions load what today's command renews.
            run(TODAY.kvnode("certs", "--renew", "--data", directory))
        address = nodes.node(name).address
        with connect(address, user="shop", password="secret") as shop:
            shop.put("cart:1", name.encode(), w=3)
            with pytest.raises(kvclient.PermissionDenied):
                shop.put("other", b"v")
        with connect(address, user="ada") as ada:
            assert ada.get("cart:1") == name.encode()
            with pytest.raises(kvclient.PermissionDenied):
                ada.put("cart:1", b"v")
    assert_no_node_crashed(nodes)


def test_conditional_calls_wait_for_the_upgrade_and_then_rule_out_a_downgrade(
    released: Released, trees: Trees
) -> None:
    nodes = released("0.2.0", start=False)
    old = nodes.local

    fields = {"key": b"k", "action": kv_pb2.ACTION_ADD}

    def refused(name: str):
        with nodes.channel(name) as channel:
            return call(channel, "KV/Conditional", kv_pb2.ConditionalRequest(**fields), timeout=60)

    def add(name: str):
        with nodes.channel(name) as channel:
            return conditional(channel, **fields)

    old.start(["n3"])
    nodes.local = LocalCluster(old.directory)
    nodes.start("n1", "n2")
    assert not old.wait_ready(["n3"])
    nodes.wait_linked()
    assert refused("n3").code is grpc.StatusCode.UNIMPLEMENTED
    refusal = refused("n1")
    assert "n3 runs a version that does not support conditional writes" in refusal.text
    assert refusal.failure.outcome == kv_pb2.NOT_APPLIED

    upgrade(nodes, "n3")
    assert add("n1").value == b"1"
    until(
        lambda: all("conditional_writes_enabled" in nodes.log(name) for name in nodes.ids),
        what="the new topology on every node",
    )

    nodes.stop("n3")
    nodes.local = old
    old.start(["n3"])
    until(lambda: "n3" not in nodes.local.running(), what="the exit of the downgraded node")
    reason = "n3 runs a version of kvnode that is too old"
    assert reason in nodes.log("n3")
    assert reason in nodes.log("n1") + nodes.log("n2")
    assert add("n2").value == b"2"

    start_upgraded(nodes, "n3")
    nodes.wait_linked()
    assert add("n3").value == b"3"
    assert_no_node_crashed(nodes)


# A node of 0.2.0 crashes when an exchange that it started has listed 2,048 entries of a collection.
# Of two replicas, the one with the lower number starts the exchanges.


@pytest.fixture
def large(released: Released) -> Iterator[tuple[Nodes, kvclient.Client, dict[bytes, bytes]]]:
    """Return a cluster of 0.2.0 with a collection of 5,000 entries, a client, and the entries.

    An exchange between two old nodes while the collection is written could crash them without any
    upgrade. So periodic exchanges are turned off, and `repair` takes the place of the first one.
    No link may time out either, because an exchange follows each reconnection.
    """
    nodes = released("0.2.0", settings=NO_SUSPICION + "exchange_interval_ms = 86400000\n")
    run_today(nodes, "repair")
    entries = {b"%06d" % number: b"v" for number in range(5_000)}
    with nodes.client(timeout=60) as db:
        db.collection("large").put_many(entries, w=3)
        yield nodes, db, entries


def upgrade_with_missed_writes(nodes: Nodes, name: str, db: kvclient.Client) -> dict[bytes, bytes]:
    """Upgrade a node, write 50 entries of the large collection while it is down, return them."""
    nodes.stop(name)
    missed = {b"%s %02d" % (name.encode(), number): b"w" for number in range(50)}
    db.collection("large").put_many(missed)
    start_upgraded(nodes, name)
    return missed


@pytest.mark.long
def test_an_upgrade_in_ascending_order_repairs_a_large_collection_at_every_step(large) -> None:
    nodes, db, entries = large
    for name in ("n1", "n2", "n3"):
        entries |= upgrade_with_missed_writes(nodes, name, db)
        db.wait_converged(timeout=60)
        assert_no_node_crashed(nodes)
    assert dict(db.collection("large").range()) == entries


@pytest.mark.long
def test_an_upgraded_node_does_not_let_0_2_0_nodes_crash_on_a_large_collection(large) -> None:
    """Kubernetes upgrades in this order, from the highest number down."""
    nodes, db, entries = large
    entries |= upgrade_with_missed_writes(nodes, "n3", db)

    def has_protected_both() -> bool:
        assert_no_node_crashed(nodes)
        return all(f"node {number} runs an older release" in nodes.log("n3") for number in (1, 2))

    until(has_protected_both, what="the refusal of both old nodes' exchanges")
    assert dict(db.collection("large").range()) == entries
    for name in ("n2", "n1"):
        upgrade(nodes, name)
    db.wait_converged(timeout=60)
    assert_no_node_crashed(nodes)
    assert dict(db.collection("large").range(r=3)) == entries


def test_cursors_work_on_every_node_before_during_and_after_an_upgrade(released: Released) -> None:
    nodes = released("0.2.0")
    keys = [b"k%d" % number for number in range(12)]
    with nodes.client(timeout=20) as db:
        db.put_many(dict.fromkeys(keys, b"v"))
    found: list[bytes] = []
    request = kv_pb2.ListRequest(limit=1)

    def list_one_page_on_each_node() -> None:
        for address in nodes.seeds.split(","):
            with grpc.insecure_channel(address) as channel:
                data = channel.unary_unary("/kvnode.v1.KV/List")(request.SerializeToString(), 20)
            page = kv_pb2.ListResponse.FromString(data)
            found.extend(entry.key for entry in page.entries)
            request.cursor = page.next
            if not page.next:
                return

    for name in nodes.ids:
        list_one_page_on_each_node()
        upgrade(nodes, name)
    list_one_page_on_each_node()
    assert b"default" not in request.cursor
    while request.cursor:
        list_one_page_on_each_node()
    assert sorted(found) == sorted(keys)


SESSION_ACROSS_FLUSHES = """
import kvclient
from tests.support.clients.resp import RespClient, packed
seeds, address = sys.argv[1:]
with kvclient.Client(seeds, timeout=60) as db, RespClient(address) as redis:
    for flushes in (1, 3, 0):
        assert db.get("a") is None
        db.put("a", b"1")
        assert (db.get("a"), db.incr("n", 5), db.incr("n")) == (b"1", 5, 6)
        assert [redis("FLUSHDB") for _ in range(flushes)] == [b"OK"] * flushes
"""


def test_flush_waits_for_the_upgrade_and_then_works_with_clients_of_0_2_0(
    released: Released, trees: Trees
) -> None:
    nodes = released("0.2.0", start=False)
    old, address = nodes.local, nodes.node("n1").address
    old.start(["n3"])
    nodes.local = LocalCluster(old.directory)
    nodes.start("n1", "n2")
    assert not old.wait_ready(["n3"])
    nodes.wait_linked()
    with RespClient(address) as redis:
        assert "0.3.0 or later, which is missing for n3" in redis("FLUSHDB").text

    upgrade(nodes, "n3")
    code = f"sys.path.append({str(TODAY.path)!r})" + SESSION_ACROSS_FLUSHES
    run(trees("0.2.0").python(code, nodes.seeds, address))

    nodes.stop("n3")
    nodes.local = old
    old.start(["n3"])
    until(lambda: "n3" not in nodes.local.running(), what="the exit of the downgraded node")
    assert "in which a keyspace was flushed" in nodes.log("n3")
    assert_no_node_crashed(nodes, ["n1", "n2"])


# ---- 0.3.0 --------------------------------------------------------------------------------------

ADVANCE = """
local number = tonumber(redis.call('HGET', KEYS[1], 'scripted') or 0) + 1
redis.call('HSET', KEYS[1], 'scripted', number)
redis.call('SET', KEYS[2], number)
return number
"""


class RedisWorker:
    """Uses keys of its own, so that each command has one right reply, and one shared counter."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.rounds = 0

    def work(self, address: str, stop: threading.Event) -> None:
        with RespClient(address) as redis:
            while not stop.wait(0.02):
                self.run_round(redis)

    def run_round(self, redis: RespClient) -> None:
        name, number = self.name, self.rounds + 1
        text, previous = b"%d" % number, b"%d" % self.rounds if self.rounds else None
        for command, expected in (
            (("GET", f"{name}:string"), previous),
            (("SET", f"{name}:string", text), b"OK"),
            (("INCR", f"{name}:counter"), number),
            (("HGET", f"{name}:hash", "field"), previous),
            (("HSET", f"{name}:hash", "field", text), int(previous is None)),
            (("HINCRBY", f"{name}:hash", "count", 1), number),
            (("LPOP", f"{name}:list"), previous),
            (("RPUSH", f"{name}:list", text), 1),
            (("EVAL", ADVANCE, 2, f"{name}:hash", f"{name}:copy"), number),
            (("GET", f"{name}:copy"), text),
        ):
            assert redis(*command) == expected, command
        total = redis("INCR", "rounds")
        assert isinstance(total, int), total
        self.rounds = number


@contextmanager
def working_redis_clients(workers: dict[str, RedisWorker]) -> Iterator[None]:
    """Keep each worker busy at its address, from before the block until after it."""
    stop = threading.Event()
    with ThreadPoolExecutor(len(workers)) as pool:
        jobs = [pool.submit(worker.work, address, stop) for address, worker in workers.items()]

        def await_progress() -> None:
            goals = {worker: worker.rounds + 2 for worker in workers.values()}
            until(
                lambda: (
                    any(job.done() for job in jobs)
                    or all(worker.rounds >= goal for worker, goal in goals.items())
                ),
                what="two more rounds of every Redis client",
            )

        try:
            await_progress()
            yield
            await_progress()
        finally:
            stop.set()
    for job in jobs:
        job.result()


@pytest.mark.long
def test_redis_commands_are_correct_during_an_upgrade_from_0_3_0_and_isolated_after_it(
    released: Released,
) -> None:
    nodes = released("0.3.0")
    addresses = {name: nodes.node(name).address for name in nodes.ids}
    workers = [RedisWorker("a"), RedisWorker("b")]
    with RespClient(addresses["n1"]) as redis:
        for worker in workers:
            worker.run_round(redis)
    for upgraded in nodes.ids:
        # The node stops between two rounds, because a command in flight could end as UNCERTAIN.
        nodes.stop(upgraded)
        nodes.wait_linked()
        others = [address for name, address in addresses.items() if name != upgraded]
        with working_redis_clients(dict(zip(others, workers, strict=True))):
            start_upgraded(nodes, upgraded)
            nodes.wait_linked()
    assert set(versions(nodes).values()) == {kvnode.__version__}

    with ExitStack() as stack:
        clients = [stack.enter_context(RespClient(each)) for each in addresses.values()]
        for redis in clients:
            for worker in workers:
                worker.run_round(redis)
            assert redis("GET", "rounds") == b"%d" % sum(worker.rounds for worker in workers)
        for member in range(50):
            for redis in clients:
                redis.socket.sendall(packed("SADD", "winners", member))
            assert sorted(redis.receive() for redis in clients) == [0, 0, 1], member
    assert_no_node_crashed(nodes)


def test_commands_stay_isolated_while_only_some_nodes_compare_leaves(released: Released) -> None:
    nodes = released("0.7.0")
    for upgraded in ("n1", "n3"):  # The other nodes take their latches at n1.
        upgrade(nodes, upgraded)
        with ExitStack() as stack:
            addresses = [nodes.node(name).address for name in nodes.ids]
            clients = [stack.enter_context(RespClient(each)) for each in addresses]
            for member in range(100):
                for redis in clients:
                    redis.socket.sendall(packed("SADD", f"winners {upgraded}", member))
                assert sorted(redis.receive() for redis in clients) == [0, 0, 1], member
                clients[member % 3]("HSET", "cart", "figs", member)
                assert {redis("HGET", "cart", "figs") for redis in clients} == {b"%d" % member}
    assert_no_node_crashed(nodes)


@pytest.mark.long
def test_keep_ttl_works_or_is_refused_at_every_step_of_an_upgrade(released: Released) -> None:
    nodes = released("0.7.0")
    writes = {
        "hash": lambda db, **x: db.hash("hash").incr("n", **x),
        "hyperloglog": lambda db, **x: db.hyperloglog("hyperloglog").add("a", **x),
        "list": lambda db, **x: db.list("list").append(b"a", **x),
    }
    with nodes.client(timeout=60) as db:
        for key, write in writes.items():
            write(db)
            db.touch(key, ttl=3_600)
        with pytest.raises(kvclient.Unavailable, match=r"0\.8\.0"):
            writes["hyperloglog"](db, ttl=9_000)
        for upgraded in ("", *nodes.ids):
            if upgraded:
                upgrade(nodes, upgraded)
                db.wait_converged()
            for key, write in writes.items():
                if upgraded == nodes.ids[-1] or (upgraded and key != "list"):
                    write(db, ttl=9_000, keep_ttl=True)
                else:
                    with pytest.raises(kvclient.Unavailable, match="upgrade"):
                        write(db, ttl=9_000, keep_ttl=True)
                assert db.ttl(key) <= 3_601
    assert_no_node_crashed(nodes)


@pytest.mark.long
def test_float_increments_add_up_at_every_step_of_an_upgrade(released: Released) -> None:
    nodes, total = released("0.7.0"), 0.0
    with nodes.client(timeout=60) as db:
        for upgraded in ("", *nodes.ids):
            if upgraded:
                upgrade(nodes, upgraded)
            total += 0.25
            sums = [db.hash(f"h{number}").incr("f", 0.25) for number in range(12)]
            assert sums == [total] * 12
            db.wait_converged()
    assert_no_node_crashed(nodes)


@pytest.mark.long
def test_moves_and_pops_succeed_at_every_step_of_an_upgrade(released: Released) -> None:
    nodes = released("0.7.0")
    for upgraded in ("", *nodes.ids):
        if upgraded:
            upgrade(nodes, upgraded)
        with nodes.client(timeout=60) as db:
            for key in (f"{upgraded}:{number}" for number in range(12)):
                db.list(f"l{key}").append(b"a")
                db.set(f"s{key}").add(b"b")
                db.sorted_set(f"z{key}").put(b"c", 1)
                db.hash(f"h{key}").incr("d", 6)
                assert db.list(f"l{key}").move(f"m{key}", wait=1) == db.list(f"m{key}")[0] == b"a"
                assert db.set(f"s{key}").pop() == b"b"
                assert db.sorted_set(f"z{key}").pop_min(wait=1) == (b"c", 1)
                assert db.hash(f"h{key}").pop("d") == b"6"
    assert_no_node_crashed(nodes)


@pytest.mark.long
def test_isolation_can_be_turned_off_only_without_nodes_of_0_3_0(
    released: Released, tmp_path: Path
) -> None:
    nodes = released("0.3.0")
    old = nodes.local
    for name in nodes.ids:
        with (
            nodes.client(timeout=60) as db,
            pytest.raises(kvclient.Unavailable, match=r"0\.4\.0 or later on every node"),
        ):
            db.create_keyspace("cache", isolate_commands=False)
        assert {nodes.status(each).epoch for each in nodes.ids} == {1}
        upgrade(nodes, name)
    config = nodes.local.directory / "cluster.toml"
    old_config = config.read_text()
    run_today(nodes, "keyspace", "create", "cache", "--no-isolate-commands")
    until(lambda: all(nodes.status(each).epoch > 1 for each in nodes.ids))
    run_today(nodes, "backup", tmp_path / "backups")
    for target in ("copy", "carts"):
        run_today(nodes, "restore", tmp_path / "backups", "--keyspace", "cache", "--into", target)

    def unisolated() -> set[str]:
        listed = json.loads(run_today(nodes, "keyspace", "list", "--json"))["keyspaces"]
        return {each["name"] for each in listed if not each["isolate_commands"]}

    until(lambda: unisolated() == {"cache", "copy", "carts"})

    nodes.stop("n3")
    config.write_text(old_config)
    nodes.local = old
    old.start(["n3"])
    until(lambda: "n3" not in nodes.local.running(), what="the exit of the downgraded node")
    assert "in which a keyspace has isolate_commands = false" in nodes.log("n3")
    assert_no_node_crashed(nodes, ["n1", "n2"])


@pytest.mark.long
def test_a_cluster_that_was_refused_a_feed_during_its_upgrade_can_return_to_0_3_0(
    released: Released, trees: Trees
) -> None:
    nodes = released("0.3.0")
    old, kinds = nodes.local, RELEASES["0.3.0"].kinds
    for name in nodes.ids:
        with (
            nodes.client(timeout=60) as db,
            pytest.raises(kvclient.Unavailable, match=r"0\.4\.0 or later on every node"),
        ):
            db.alter_keyspace("default", feed=60)
        assert {nodes.status(each).epoch for each in nodes.ids} == {1}
        upgrade(nodes, name)
    run(TODAY.client(nodes.seeds, "write", *kinds))
    run_today(nodes, "keyspace", "create", "orders2")  # The command also rewrites cluster.toml.
    for name in nodes.ids:
        nodes.stop(name)
        nodes.local = old
        nodes.start(name)
        nodes.wait_linked()
    assert set(versions(nodes).values()) == {"0.3.0"}
    run(trees("0.3.0").client(nodes.seeds, "check", *kinds))
    assert_no_node_crashed(nodes)


@pytest.mark.long
def test_an_upgraded_cluster_gains_a_region_while_clients_of_0_3_0_work(
    released: Released, trees: Trees
) -> None:
    nodes, old = released("0.3.0"), trees("0.3.0")
    kinds = ("values", "siblings", "counters", "conditionals")
    run(old.client(nodes.seeds, "write", *kinds))
    add = ("region", "add", "us", "--replicas", "1", "--yes")
    levels = ("--consistency", "global", "--consistency", "carts=local")
    with grown(nodes), working_client(nodes, old, "old"):
        for name in nodes.ids:
            upgrade(nodes, name)
        assert "Clients before 0.4.0 always use the level global" in run_today(nodes, *add, *levels)
        run(old.client(nodes.seeds, "check", *kinds))
        with kvclient.Client(nodes.seeds, region="us", timeout=60) as db:
            upgrade_client.run(db, "check", kinds)
            assert db.topology.keyspaces["carts"].consistency == "local"
            assert {each.n for each in db.topology.keyspaces.values()} == {4}
        assert_no_node_crashed(nodes)
