"""The latest release and today's version work together, as nodes, clients and commands.

A cluster is upgraded and downgraded one node at a time while it serves. Earlier releases share only
their stored data with today's version: see test_old_data.py.
"""

from __future__ import annotations

import functools
import itertools
import json
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

import kvclient
import kvnode
from kvnode.cli.cluster.local import LocalCluster
from kvnode.core.base.batch import Family
from kvnode.core.versions.paxos_note import is_rewrite
from kvnode.core.versions.record import decode
from kvnode.storage.engine import open_read_only
from kvnode.storage.port import scan_all
from kvproto import kv_pb2
from tests.support.clients.resp import RespClient, packed
from tests.support.processes import upgrade_client
from tests.support.processes.nodes import PATIENT_CLIENT, Nodes, finished, grown, until
from tests.support.processes.operator import Operator, three_nodes
from tests.support.processes.releases import LATEST, TODAY, Tree, make_files, run, unpack

pytestmark = pytest.mark.slow

CARTS = '\n[keyspace.carts]\nresolve = "siblings"\n'

Released = Callable[..., Nodes]


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Tree:
    """Return the source of the latest release."""
    return unpack(LATEST, tmp_path_factory.mktemp("release"))


@pytest.fixture
def released(cluster: Callable[..., Nodes], old: Tree) -> Released:
    """Return a function that creates a cluster of the latest release, and by default starts it."""
    return functools.partial(cluster, settings=CARTS, program=old.kvnode("serve"))


def run_today(nodes: Nodes, *arguments: object) -> str:
    """Run today's command on a cluster. It must succeed."""
    status, output = nodes.run(*map(str, arguments))
    assert status == 0, output
    return output


def check_today(nodes: Nodes, kinds: Sequence[str] = LATEST.kinds) -> None:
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


def test_the_latest_release_is_upgraded_on_separate_machines(old: Tree, tmp_path: Path) -> None:
    """The steps are those of docs/operate/upgrades.md, on a cluster without TLS."""
    files = make_files(tmp_path / "files")
    with ExitStack() as stack:
        operator = Operator(tmp_path, stack, is_secured=False)
        operator.program, seeds = old.kvnode(), f"--seeds {operator.seeds}"
        operator.deploy(three_nodes() + CARTS)
        run(old.client(operator.seeds, "write", *LATEST.kinds))
        operator.run(f"kvnode load {files}", flags=seeds)
        operator.program = TODAY.kvnode()

        def shown() -> dict[str, tuple[str, str]]:
            nodes = json.loads(operator.run("kvnode status --json", flags=seeds))["nodes"]
            return {node["id"]: (node["state"], node["version"]) for node in nodes}

        def reasons_not_ready() -> list[str | None]:
            printed = operator.run("kvnode status --json --check", flags=seeds)
            return [node["why_not_ready"] for node in json.loads(printed)["nodes"]]

        expected = dict.fromkeys(operator.nodes, ("up", LATEST.reports))
        with working_client(operator, old, "old"), working_client(operator, TODAY, "new"):
            for node in expected:
                operator.stop(node)
                operator.restart(node)
                expected[node] = "up", kvnode.__version__
                until(lambda: shown() == expected, what=f"the return of {node}")
                until(lambda: not any(reasons_not_ready()), what=f"the readiness of {node}")
                with operator.client() as db:
                    upgrade_client.run(db, "check", LATEST.kinds)
        run(old.client(operator.seeds, "check", *LATEST.kinds))
        run(old.client(operator.seeds, "change", *LATEST.kinds))
        run(old.kvnode("verify", files, "--seeds", operator.seeds))
        operator.run(f"kvnode verify {files}", flags=seeds)
        assert not any("Traceback" in operator.log(node) for node in expected)


@pytest.mark.long
def test_old_and_new_clients_share_typed_keys_through_an_upgrade_and_a_downgrade(
    released: Released, old: Tree
) -> None:
    nodes = released()
    before = nodes.local
    with (
        working_client(nodes, old, "old", "share") as of_old,
        working_client(nodes, TODAY, "new", "share") as of_new,
        nodes.client(timeout=20) as db,
    ):

        def turns() -> int:
            return int(db.hash("shared counts").get("turns") or 0)

        for local in (LocalCluster(before.directory), before):
            for node in nodes.ids:
                nodes.stop(node)
                nodes.local = local
                nodes.start(node)
                nodes.wait_linked()
                goal = turns() + 20
                until(lambda goal=goal: turns() >= goal, what="calls on the mixed cluster")
    assert {*versions(nodes).values()} == {LATEST.reports}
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
    released: Released, old: Tree, tmp_path: Path
) -> None:
    nodes, kinds = released(), LATEST.kinds
    before = nodes.local
    with working_client(nodes, old, "old"), working_client(nodes, TODAY, "new"):
        for node in nodes.ids:
            upgrade(nodes, node)
        run(TODAY.client(nodes.seeds, "write", *kinds))
        run_today(nodes, "backup", tmp_path / "backups", "--keyspace", "default")
        nodes.local = before
        for node in nodes.ids:
            nodes.stop(node)
            nodes.start(node)
            nodes.wait_linked()
            check_today(nodes)
    assert {*versions(nodes).values()} == {LATEST.reports}
    run(old.client(nodes.seeds, "check", *kinds))
    run(old.client(nodes.seeds, "change", *kinds))
    run(old.kvnode("restore", tmp_path / "backups", "--into", "copy", "--seeds", nodes.seeds))
    with nodes.client(timeout=20) as db:
        upgrade_client.run(db.keyspace("copy"), "check", ("values", "counters", "typed_keys"))
    assert_no_node_crashed(nodes)


@pytest.mark.long
def test_both_clients_and_redis_clients_work_at_every_step_of_an_upgrade(
    released: Released, old: Tree
) -> None:
    nodes = released()
    for step, upgraded in enumerate(("", "n2", "n1", "n3")):  # The latches are taken at n1.
        if upgraded:
            upgrade(nodes, upgraded)
        run(old.client(nodes.seeds, "exercise", f"old{step}"))
        with nodes.client(timeout=20) as db:
            upgrade_client.exercise(db, f"new{step}")
            assert db.hash("total").get("f") == b"%g" % (0.5 * (step + 1))
            listings = [[*db.keys()], keys_from_every_node(nodes)]
            existing = sorted(key for key in {*itertools.chain(*listings)} if key in db)
            for keys in listings:
                assert sorted(keys) == existing
        assert_commands_are_isolated(nodes, f"winners{step}")
    assert_no_node_crashed(nodes)


def keys_from_every_node(nodes: Nodes) -> list[bytes]:
    """Return the keys of a scan whose cursor is passed from node to node."""
    found, request = [], kv_pb2.ListRequest(limit=10)
    for name in itertools.cycle(nodes.ids):
        with nodes.channel(name) as channel:
            data = channel.unary_unary("/kvnode.v1.KV/List")(request.SerializeToString(), 20)
        page = kv_pb2.ListResponse.FromString(data)
        found += [entry.key for entry in page.entries]
        if not page.next:
            break
        request.cursor = page.next
    return found


def assert_commands_are_isolated(nodes: Nodes, key: str) -> None:
    with ExitStack() as stack:
        clients = [stack.enter_context(RespClient(each)) for each in nodes.local.addresses]
        for member in range(50):
            for redis in clients:
                redis.socket.sendall(packed("SADD", key, member))
            assert sorted(redis.receive() for redis in clients) == [0, 0, 1], member
            clients[member % 3]("HSET", "cart", "figs", member)
            assert {redis("HGET", "cart", "figs") for redis in clients} == {b"%d" % member}


@pytest.mark.long
def test_both_commands_change_the_topology_before_and_during_an_upgrade(
    released: Released, old: Tree, tmp_path: Path
) -> None:
    nodes = released(4)

    def change(tree: Tree, through: str, words: str) -> None:
        run(tree.kvnode(*words.split(), "--seeds", nodes.node(through).address))

    run(TODAY.client(nodes.seeds, "write", *LATEST.kinds))
    change(TODAY, "n1", "set n1 --weight 2 --yes")
    for words in (f"backup {tmp_path}/backups", f"export --out {tmp_path}/all.jsonl", "status"):
        change(TODAY, "n1", words)
    with working_client(nodes, old, "old"), working_client(nodes, TODAY, "new"):
        for name in ("n1", "n2"):
            upgrade(nodes, name)
        change(old, "n1", "keyspace create first")
        change(TODAY, "n3", "keyspace create second")
        change(TODAY, "n1", "remove n4 --yes")
        until(lambda: "n4" not in nodes.local.running(), what="the exit of the removed node")
        check_today(nodes)
    with nodes.client(timeout=20) as db:
        assert {"first", "second"} <= {*db.topology.keyspaces}
        assert {each.id: each.weight for each in db.topology.members} == {"n1": 2, "n2": 1, "n3": 1}
        upgrade_client.run(db, "change", LATEST.kinds)
    assert_no_node_crashed(nodes, ("n1", "n2", "n3"))


@pytest.mark.long
def test_certificates_and_users_work_at_every_step_of_an_upgrade(
    released: Released, old: Tree
) -> None:
    nodes = released(start=False)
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


ADVANCE = """
local number = tonumber(redis.call('HGET', KEYS[1], 'scripted') or 0) + 1
redis.call('HSET', KEYS[1], 'scripted', number)
redis.call('SET', KEYS[2], number)
return number
"""


REWRITE = """
local score = redis.call('ZINCRBY', KEYS[1], 1, 'ada')
redis.call('ZADD', KEYS[1], 'NX', -1, 'guest')
local popped = redis.call('ZPOPMIN', KEYS[1])
return {score, popped[1], redis.call('HSETNX', KEYS[2], 'first', score)}
"""


def has_rewrites(nodes: Nodes, name: str) -> bool:
    """Return whether a stopped node stores a version that a script has rewritten."""
    with closing(open_read_only(nodes.store(name))) as store:
        records = [decode(key, data) for key, data in scan_all(store, Family.RECORDS)]
    return any(is_rewrite(one.extension) for record in records for one in record.versions)


def test_members_that_a_script_has_rewritten_work_at_every_step_of_a_downgrade(
    released: Released,
) -> None:

    nodes = released(start=False)
    before = nodes.local
    nodes.local = LocalCluster(before.directory)
    nodes.start()
    nodes.local, score = before, 0
    for downgraded in ("", *nodes.ids):
        if downgraded:
            nodes.stop(downgraded)
            assert has_rewrites(nodes, downgraded)

            nodes.start(downgraded)
        nodes.wait_linked()
        for name in nodes.ids:
            with RespClient(nodes.node(name).address) as redis:
                assert redis("ZINCRBY", "ranks", 1, "ada") == b"%d" % (score + 1)
                reply = redis("EVAL", REWRITE, 2, "ranks", "facts")
                assert reply == [b"%d" % (score + 2), b"guest", int(not score)]
                score += 2
                if not downgraded:  # These keys stay as today's version has written them.
                    redis("EVAL", REWRITE, 2, f"ranks:{name}", f"facts:{name}")
    assert {*versions(nodes).values()} == {LATEST.reports}
    with nodes.client(timeout=20) as db:
        assert [*db.sorted_set("ranks").items()] == [(b"ada", score)]
        assert db.hash("facts")["first"] == b"2"
        for name in nodes.ids:
            ranks = db.sorted_set(f"ranks:{name}")
            assert [*ranks.items()] == [(b"ada", 1)]
            assert ranks.incr("ada") == 2
            assert db.hash(f"facts:{name}").setdefault("first", b"other") == b"1"
    assert_no_node_crashed(nodes)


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
def test_redis_commands_are_correct_during_an_upgrade(
    released: Released,
) -> None:
    nodes = released()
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
    assert_no_node_crashed(nodes)


@pytest.mark.long
def test_an_upgraded_cluster_gains_a_region_while_old_clients_work(
    released: Released, old: Tree
) -> None:
    nodes = released()
    kinds = ("values", "siblings", "counters", "conditionals")
    run(old.client(nodes.seeds, "write", *kinds))
    add = ("region", "add", "us", "--replicas", "1", "--yes")
    levels = ("--consistency", "global", "--consistency", "carts=local")
    with grown(nodes), working_client(nodes, old, "old"):
        for name in nodes.ids:
            upgrade(nodes, name)
        run_today(nodes, *add, *levels)
        run(old.client(nodes.seeds, "check", *kinds))
        with kvclient.Client(nodes.seeds, region="us", timeout=60) as db:
            upgrade_client.run(db, "check", kinds)
            assert db.topology.keyspaces["carts"].consistency == "local"
            assert {each.n for each in db.topology.keyspaces.values()} == {4}
        assert_no_node_crashed(nodes)
