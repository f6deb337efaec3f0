"""The disaster drill of docs/operate/backup.md."""

from __future__ import annotations

import itertools
import json
import os
import random
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from kvclient import Right
from kvnode.cli.backup.folder import BackupFolder
from kvnode.cli.backup.resume import rounds_of
from tests.support.clients.listings import plain_rows
from tests.support.processes.commands import run, start
from tests.support.processes.nodes import finished, until
from tests.support.processes.operator import REMOTE, Operator, three_nodes
from tests.support.workloads import typed_data

pytestmark = [pytest.mark.slow, pytest.mark.long]

FILM = random.Random(1).randbytes(1_300_000)
SIBLINGS = {bytes([at]) * 200_000 for at in (1, 2)}
"""Together they are too large for one restore request."""
BULK_KEYS = 4_500


def fill(db):
    db.put_many({f"k{at}": b"%d" % at for at in range(100)})
    db.alter_keyspace("default", ttl=3_600, resolve="newest")  # These keys keep no expiry.
    db.put("session", b"s", ttl=7_200)
    db.delete("k7")
    db.create_keyspace("carts", resolve="siblings", sloppy=False)
    carts = db.keyspace("carts")
    for value in SIBLINGS:
        carts.put("torn", value, context=b"")
    db.create_keyspace("bulk", durability="periodic")
    bulk, rng = db.keyspace("bulk"), random.Random(2)
    bulk.put_many({f"b{at}": rng.randbytes(2_700) for at in range(BULK_KEYS)})
    bulk.incr("visits", 41)
    bulk.put_if("invoices", b"1000", absent=True)
    bulk.collection("room").put_many({f"m{at:03}": b"hello" for at in range(300)})
    for keyspace in (db, bulk):
        keyspace.run_commands(typed_data.history())
    db.create_keyspace("live")
    db.create_user(
        "shop", password="s", rights=[Right("read", "carts"), Right("write", "live", "a")]
    )
    db.create_user("ada", rights=["read"])


def state(db):
    """Return everything that a client can see, except for the keyspace that is being written."""
    bulk = db.keyspace("bulk")
    return {
        "settings": dict(db.topology.keyspaces),
        "users": db.users(),
        "default": sorted(plain_rows(db.rows())),
        "bulk": sorted(plain_rows(bulk.rows())),
        "typed keys": [typed_data.contents(each) for each in (db, bulk)],
        "room": list(bulk.collection("room").rows()),
        "siblings": {one.value for one in db.keyspace("carts").get_record("torn").siblings},
    }


@contextmanager
def load(db):
    """Write during the block; yield the numbers of the keys that are acknowledged."""
    live, written, stop = db.keyspace("live"), [], threading.Event()

    def write():
        for at in itertools.count():
            live.put(f"w{at}", b"%d" % at)
            written.append(at)
            if stop.wait(0.02):
                return

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            until(lambda: len(written) > 1 or writer.done())
            yield written
        finally:
            stop.set()
        writer.result()


@dataclass
class Drill:
    cluster: Operator
    """The replacement of the cluster that was backed up."""
    folder: Path
    before: dict
    acknowledged: list[int]


@pytest.fixture(scope="module")
def drill(tmp_path_factory):
    """Back up a secured cluster under load with a node dead, then replace it by an empty one."""
    folder = tmp_path_factory.mktemp("disk")
    (folder / "lost+found").mkdir()
    files = tmp_path_factory.mktemp("files")
    (files / "film").write_bytes(FILM)
    with ExitStack() as stack:
        old = Operator(tmp_path_factory.mktemp("old"), stack)
        old.deploy(three_nodes() + '[[node]]\nid = "n4"\naddress = "10.0.0.4:7001"\n', data={})
        db = stack.enter_context(old.client())
        fill(db)
        run(old, "load", files, "--keyspace", "bulk")
        run(old, "load", files, "--keyspace", "default")
        before = state(db)
        old.kill("n4")
        with load(db) as written:
            acknowledged = list(written)
            run(old, "backup", folder, "--keep", 30)
    with ExitStack() as stack:
        new = Operator(tmp_path_factory.mktemp("new"), stack)
        new.deploy(three_nodes(), data={})
        yield Drill(new, folder, before, acknowledged)


def interrupt_restore(cluster, folder, snapshot):
    """Send SIGINT to a restore when it reads a late segment, which is a named pipe for the time."""
    (bulk,) = (
        each for each in BackupFolder(folder).load(snapshot).keyspaces if each.name == "bulk"
    )
    name = bulk.segments[rounds_of(len(bulk.segments))[2][0]]
    segment = folder / "data" / name[:2] / name
    content = segment.read_bytes()
    segment.unlink()
    os.mkfifo(segment)

    def open_pipe():
        assert process.poll() is None, process.stdout.read()
        with suppress(OSError):  # It has no reader yet.
            return os.open(segment, os.O_WRONLY | os.O_NONBLOCK)

    def feed(pipe):
        os.set_blocking(pipe, True)
        with suppress(BrokenPipeError), os.fdopen(pipe, "wb") as file:
            file.write(content)

    with finished(start(cluster, "restore", folder)) as process:
        pipe = until(open_pipe, within_s=180)  # The first pass only looks for large values.
        segment.unlink()
        os.mkfifo(segment)
        feed(pipe)
        pipe = until(open_pipe, within_s=180)
        process.send_signal(signal.SIGINT)
        feed(pipe)
        output, _ = process.communicate(timeout=60)
    segment.unlink()
    segment.write_bytes(content)
    assert process.returncode == 130, output
    return output


def test_a_destroyed_cluster_is_restored_completely_despite_an_interruption(drill):
    cluster, folder = drill.cluster, drill.folder
    run(cluster, "backup", folder, "--keep", 1)  # The nightly job already runs on the new cluster.
    listed = json.loads(run(cluster, "backup", folder, "--list", "--json"))
    assert [sorted(each["keyspaces"]) for each in listed] == [
        ["bulk", "carts", "default", "live"],
        ["default"],
    ]
    run(cluster, "backup", folder, "--verify")

    output = interrupt_restore(cluster, folder, listed[0]["snapshot"])
    assert "is incomplete" in output
    assert "had expired" not in output
    assert "keyspace default: set resolve = newest (was majority), ttl = 3600" in output

    output = run(cluster, "restore", folder)
    assert "were already restored" in output
    assert "differs" not in output
    assert "kvnode user alter shop --password" in output
    run(cluster, "user", "alter", "shop", "--password", typed="s\n")
    cluster.run("kvnode certs --user ada")
    assert cluster.run("kvnode get k1 --user ada", flags=REMOTE) == "1"

    with cluster.client(timeout=60) as db:
        after, live = state(db), db.keyspace("live")
        assert [part for part in after if after[part] != drill.before[part]] == []
        assert after["siblings"] == SIBLINGS
        assert {row.expires_ms for row in after["default"] if row.key.startswith(b"k")} == {0}
        assert live.get_many([f"w{at}" for at in drill.acknowledged]) == [
            b"%d" % at for at in drill.acknowledged
        ]
        assert db.get("film") == db.keyspace("bulk").get("film") == FILM
        assert db.keyspace("bulk").incr("visits") == 42
        assert db.run_commands([("HINCRBY", "hash", "visits", 1), ("LPOP", "queue")]) == [
            42,
            b"first",
        ]
        assert db.keyspace("bulk").next_number("invoices") > 1_000

    refusal = run(cluster, "restore", folder, "--keyspace", "bulk", status=1)
    assert "is not empty" in refusal
