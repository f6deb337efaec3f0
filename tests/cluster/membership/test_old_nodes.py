"""Today's client and commands refuse real nodes older than 0.9.0, and work with those of 0.9.0."""

import asyncio
import functools
import re
import subprocess

import pytest

import kvclient
from tests.support.processes.releases import LATEST, RELEASES, unpack
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

COMMANDS = (
    "status", "get k", "put k v", "incr n", "keys", "keyspace list", "keyspace create carts",
    "conflicts", "hints", "repair", "compact",
)  # fmt: skip
COUNT = "import kvclient; print(kvclient.Client(sys.argv[1], timeout=30).count())"


@pytest.fixture(scope="module")
def trees(tmp_path_factory):
    return functools.cache(lambda name: unpack(RELEASES[name], tmp_path_factory.mktemp("release")))


def output_of(command):
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def assert_clients_refuse(seeds, refusal):
    async def put():
        async with kvclient.AsyncClient(seeds, timeout=3_600) as db:
            await db.put("k", b"v")

    with pytest.raises(kvclient.Unavailable, match=refusal):
        asyncio.run(put())
    with (
        pytest.raises(kvclient.Unavailable, match=refusal),
        kvclient.Client(seeds, timeout=3_600) as db,
    ):
        db.put("k", b"v")


@pytest.mark.parametrize("name", long_except(["0.2.0", "0.8.0"], "0.8.0"))
def test_an_old_cluster_is_refused_and_unchanged_but_can_be_stopped(cluster, trees, name, tmp_path):
    nodes = cluster(3, start=False, program=trees(name).kvnode("serve"))
    nodes.start()
    nodes.wait_linked()
    refusal = rf"node n\d at \S+ runs kvnode .*{name}.* to 0\.9\.0 first, or stop all nodes"
    assert_clients_refuse(nodes.local.addresses, refusal)
    for words in (*COMMANDS, f"backup {tmp_path / 'backups'}"):
        status, output = nodes.run(*words.split())
        assert status == 1 and re.search(refusal, output), (words, output)
    assert output_of(trees(name).python(COUNT, nodes.local.addresses[0])) == "0\n"

    assert nodes.run("kill", "n1")[0] == 0
    assert nodes.run("down")[0] == 0
    assert not nodes.local.living()


def test_a_cluster_is_refused_until_its_last_node_runs_0_9_0(cluster, trees, tmp_path):
    latest = trees(LATEST.name)
    nodes = cluster(3, start=False, program=latest.kvnode("serve"))
    nodes.start("n1", "n2")
    directory, seed = nodes.local.directory, nodes.local.addresses[0]
    output_of(trees("0.8.0").kvnode("start", "n3", "--data", directory))
    nodes.wait_linked()
    assert_clients_refuse(seed, r"node n3 at \S+ runs kvnode 0\.8\.0")

    output_of(latest.kvnode("restart", "n3", "--data", directory))
    nodes.wait_linked()
    with kvclient.Client(seed, timeout=30) as db:
        db.put("k", b"v")
        db.hash("cart").put("figs", b"2")
        assert db.count() == 2
        # The command of 0.9.0 restores today's backups.
        assert nodes.run("backup", str(tmp_path / "backups"))[0] == 0
        words = ("--keyspace", "default", "--into", "copy", "--data", directory)
        output_of(latest.kvnode("restore", tmp_path / "backups", *words))
    with kvclient.Client(seed, timeout=30) as db:
        copy = db.keyspace("copy")
        assert (copy.get("k"), dict(copy.hash("cart"))) == (b"v", {b"figs": b"2"})
