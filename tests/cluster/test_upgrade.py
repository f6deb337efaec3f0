"""A cluster of version 0.1 is upgraded node by node while it serves, and may then be changed.

The released code comes from the repository's history, and runs with today's packages.
"""

from __future__ import annotations

import io
import subprocess
import sys
import tarfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest

import kvclient
from kvnode.cli.cluster.local import LocalCluster
from tests.support.nodes import Nodes, finished

RELEASED = "5b1ec03"
TODAY = Path(__file__).parents[2]
KEYS = [f"k{number}" for number in range(400)]
DELETED = KEYS[::7]

OF_TREE = """
import sys
sys.path[:0] = [sys.argv[1] + each for each in ("", "/client", "/proto")]
del sys.argv[1]
"""
SERVE = OF_TREE + "from kvnode.cli.main import main; sys.exit(main(['serve', *sys.argv[1:]]))"
MAKE_KEY = OF_TREE + "from pathlib import Path; from kvnode.runtime import birth;"
MAKE_KEY += "birth.create(Path(sys.argv[1]))"
WORK = (
    OF_TREE
    + """
import threading
import kvclient

assert kvclient.__file__.startswith(sys.path[0])
is_over = threading.Event()
threading.Thread(target=lambda: (sys.stdin.read(), is_over.set()), daemon=True).start()
with kvclient.Client(sys.argv[1], timeout=10) as db:
    turn = 0
    while not is_over.wait(0.002):
        turn += 1
        key, value = f"{sys.argv[2]}{turn % 50}", b"%d" % turn
        db.put(key, value)
        assert db.get(key) == value, (key, value)
        if turn % 5 == 0:
            db.delete(key)
            assert db.get(key) is None, key
        if turn == 1:
            print("begun", flush=True)
print(turn)
"""
)


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Give the folder of the released code."""
    asked = ["git", "-C", str(TODAY), "archive", RELEASED, "kvnode", "client", "proto"]
    try:
        packed = subprocess.run(asked, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        pytest.skip(f"the released version, {RELEASED}, is not in this copy of the repository")
    folder = tmp_path_factory.mktemp("released")
    with tarfile.open(fileobj=io.BytesIO(packed)) as files:
        files.extractall(folder, filter="data")
    return folder


@contextmanager
def at_work(nodes: Nodes, tree: Path, name: str) -> Iterator[None]:
    """Have a client of that code write and read all the while: no operation may fail."""
    words = [sys.executable, "-c", WORK, str(tree), nodes.seeds, name]
    pipe = subprocess.PIPE
    process = subprocess.Popen(words, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True)
    with finished(process):
        assert process.stdout is not None
        begun = process.stdout.readline()
        assert begun == "begun\n", begun + process.stdout.read()
        yield
        said, _ = process.communicate("", timeout=30)
        assert process.returncode == 0, said


@pytest.fixture
def nodes(cluster: Callable[..., Nodes], released: Path) -> Nodes:
    """Give three nodes of the released version; `upgrade` starts today's in the place of one."""
    nodes = cluster(start=False, program=(sys.executable, "-c", SERVE, str(released)))
    directory = nodes.local.directory
    (directory / "cluster.key").unlink()
    subprocess.run([sys.executable, "-c", MAKE_KEY, released, directory], check=True)
    nodes.start()
    return nodes


def upgrade(nodes: Nodes, name: str) -> None:
    nodes.stop(name)
    nodes.local = LocalCluster(nodes.local.directory)
    nodes.start(name)
    nodes.wait_linked()


def test_collections_wait_for_nodes_that_know_them(nodes: Nodes) -> None:
    """An older one neither takes their keys for others, nor loses what it is given to hold."""
    with nodes.client() as db:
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


def test_listings_wait_until_enough_owners_can_tell_theirs(nodes: Nodes) -> None:
    with nodes.client() as db:
        db.put_many({key: key.encode() for key in KEYS})
        for name in ("n1", "n2"):
            with pytest.raises(kvclient.Unavailable):
                db.count(timeout=1.0)
            upgrade(nodes, name)
        assert sorted(db.keys()) == sorted(key.encode() for key in KEYS)


def test_nodes_are_upgraded_one_by_one_while_old_and_new_clients_work(
    nodes: Nodes, released: Path
) -> None:
    directory = nodes.local.directory
    with ExitStack() as stack:
        db = stack.enter_context(nodes.client())
        db.put_many({key: key.encode() for key in KEYS})
        for key in DELETED:
            db.delete(key)
        for tree, prefix in ((released, "old"), (TODAY, "new")):
            stack.enter_context(at_work(nodes, tree, prefix))
        for name in nodes.ids:
            for change in (db.create_keyspace, partial(db.alter_keyspace, n=2)):
                with pytest.raises(kvclient.Unavailable, match="its version"):
                    change("default", timeout=2.0)
            upgrade(nodes, name)
        db.create_keyspace("carts")
        stack.callback(lambda: LocalCluster.open(directory).stop(["n4"]))
        status, said = nodes.run("add", "--yes")
        assert status == 0, said
        db.keyspace("carts").put("k", b"v")
        wanted = [None if key in DELETED else key.encode() for key in KEYS]
        assert db.get_many(KEYS) == wanted
