"""Ways in which a user with limited rights could once reach other users' data or the cluster."""

from __future__ import annotations

import os
import random
import subprocess
from collections.abc import Iterator, Sequence

import pytest

import kvclient
from kvclient import Right
from kvclient.testing import Cluster
from kvproto import kv_pb2 as pb
from kvproto.parts import Card
from tests.support.callers import CLUSTER, KV, PASSWORD, Caller, client_of, large_value
from tests.support.nodes import until
from tests.support.releases import RELEASES, TODAY, unpack

pytestmark = pytest.mark.slow

DENIED = "PERMISSION_DENIED"
USERS = {
    "root": [Right("admin")],
    "ann": [Right("read", "default", "ann:"), Right("write", "default", "ann:")],
    "bob": [Right("read", "default", "bob:"), Right("write", "default", "bob:")],
    "writer": [Right("write", "default"), Right("read", "default", "writer:")],
    "auditor": [Right("read", "default")],
    "idle": [],
}


@pytest.fixture(scope="module")
def secured() -> Iterator[Cluster]:
    with Cluster(3, links=False, is_secured=True) as cluster, cluster.client(timeout=30) as db:
        db.create_keyspace("vault")
        for name, rights in USERS.items():
            db.create_user(name, password=PASSWORD, rights=rights)
        epoch = db.topology.epoch
        until(lambda: all(each and each.epoch == epoch for each in db.status().values()))
        yield cluster


def run_as(cluster: Cluster, user: str, command: Sequence[str]) -> tuple[int, str]:
    certs = str(cluster.directory / "certs")
    login = {"KVNODE_CERTS": certs, "KVNODE_USER": user, "KVNODE_PASSWORD": PASSWORD}
    done = subprocess.run(
        [*command, "--seeds", cluster.seeds],
        env=os.environ | login,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    return done.returncode, done.stdout + done.stderr


def store(cluster: Cluster, user: str, records: dict[bytes, bytes]) -> None:
    with Caller(cluster, user) as caller:
        for key, value in records.items():
            assert caller.call(KV + "Put", pb.PutRequest(key=key, value=value)).code == "OK"


# ---- cursors ------------------------------------------------------------------------------------


def test_a_listing_that_runs_out_of_time_reveals_no_other_key(secured):
    own = {f"ann:listed:{number}".encode() for number in range(5)}
    with secured.client(timeout=30) as db:
        db.put_many({f"bob:secret:{number}": b"v" for number in range(1_500)})
        db.put_many(dict.fromkeys(own, b"v"))
    request = pb.ListRequest(prefix=b"ann:listed:", limit=1, timeout_ms=4)
    found, cursors = [], []
    with Caller(secured, "ann") as n1, Caller(secured, "ann", "n2") as n2:
        while True:
            caller = (n1, n2)[len(cursors) % 2]
            page = caller.call(KV + "Lists", request).parsed(pb.ListResponse)
            if page.HasField("failure"):
                assert page.failure.code in (pb.TIMEOUT, pb.UNAVAILABLE, pb.OVERLOADED)
                request.timeout_ms += 1
                continue
            found += [entry.key for entry in page.entries]
            if not page.next:
                break
            cursors.append(page.next)
            request.cursor = page.next
            if len(cursors) == 30:
                request.limit = request.timeout_ms = 0
    assert sorted(found) == sorted(own)
    assert not [cursor for cursor in cursors if b"secret" in cursor]
    assert len({len(cursor) for cursor in cursors}) == 1


def test_a_page_of_conflicts_reveals_no_key_of_another_keyspace(secured):
    def settled(keyspace: str, key: bytes, at_ms: int) -> pb.Conflict:
        lost = pb.Sibling(actor=1, counter=1, timestamp=1, value=b"lost")
        winner = pb.Sibling(actor=2, counter=1, timestamp=2)
        return pb.Conflict(
            keyspace=keyspace, key=key, siblings=[lost], winner=winner, settled_ms=at_ms
        )

    with Caller(secured, "root") as root, Caller(secured, "auditor") as auditor:
        now_ms = root.call(CLUSTER + "GetStatus", pb.GetStatusRequest()).parsed(pb.Status).wall_ms
        conflicts = [settled("vault", b"secret" * 10**at, now_ms - 9 + at) for at in range(3)]
        conflicts.append(settled("default", b"own", now_ms))
        restore = pb.RestoreConflictsRequest(conflicts=conflicts)
        assert root.call(CLUSTER + "RestoreConflicts", restore).code == "OK"
        request = pb.ListConflictsRequest(keyspace="default", state="settled", limit=1)
        found, tokens = [], []
        while request.after or not tokens:
            page = auditor.call(CLUSTER + "ListConflicts", request).parsed(pb.ListConflictsResponse)
            found += [conflict.key for conflict in page.conflicts]
            tokens.append(page.next)
            request.after = page.next
        assert found == [b"own"]
        assert not [token for token in tokens if b"secret" in token]
        assert len({len(token) for token in tokens[:3]}) == 1

        # A plaintext token still works, and where it points among other keyspaces has no effect.
        for at_ms in (now_ms - 20, now_ms - 8, now_ms - 1):
            request.after = b"s" + at_ms.to_bytes(8)
            page = auditor.call(CLUSTER + "ListConflicts", request).parsed(pb.ListConflictsResponse)
            assert [conflict.key for conflict in page.conflicts] == [b"own"]


# ---- large values -------------------------------------------------------------------------------


def test_the_parts_of_a_large_value_need_the_right_to_its_key(secured):
    manifest, records = large_value(b"bob:film", [b"one", b"two"])
    store(secured, "bob", records)
    with Caller(secured, "ann") as ann:
        for key in (*manifest.keys(b"bob:film"), manifest.card(b"bob:film")):
            calls = {
                KV + "Get": pb.GetRequest(key=key),
                KV + "Put": pb.PutRequest(key=key, value=b"x"),
                KV + "Delete": pb.DeleteRequest(key=key),
                KV + "Touch": pb.TouchRequest(key=key),
                KV + "Increment": pb.IncrementRequest(key=key),
                CLUSTER + "WhyNotReaped": pb.WhyNotReapedRequest(key=key),
            }
            codes = {path: ann.call(path, request).code for path, request in calls.items()}
            assert codes == dict.fromkeys(calls, DENIED)
    with client_of(secured, "ann") as db:
        part = next(manifest.keys(b"bob:film"))
        with pytest.raises(kvclient.PermissionDenied):
            db.get(part)
        with pytest.raises(kvclient.PermissionDenied):
            db.delete(part)
    with client_of(secured, "bob") as db:
        assert db.get("bob:film") == b"onetwo"


@pytest.mark.parametrize("user", ["ann", "writer"])
def test_a_user_cannot_claim_the_parts_of_another_key(secured, user):
    manifest, records = large_value(b"bob:book", [b"one", user[:3].encode()])
    store(secured, "bob", records)
    card = manifest.card(b"bob:book")
    claim = pb.PutRequest(key=card, value=Card(count=2, key=f"{user}:mine".encode()).encoded())
    with Caller(secured, user) as caller, Caller(secured, "root") as root:
        assert caller.call(KV + "Put", claim).code == DENIED
        assert caller.call(KV + "Delete", pb.DeleteRequest(key=card)).code == DENIED
        assert root.call(KV + "Delete", pb.DeleteRequest(key=card)).code == "OK"
        assert caller.call(KV + "Put", claim).code == DENIED


def test_a_large_value_of_0_1_0_has_no_card_and_is_readable_only_with_the_right(secured):
    manifest, records = large_value(b"bob:old", [b"one", b"two"])
    del records[manifest.card(b"bob:old")]
    store(secured, "root", records)
    with client_of(secured, "ann") as db, pytest.raises(kvclient.PermissionDenied):
        db.get(next(manifest.keys(b"bob:old")))
    with client_of(secured, "bob") as db:
        assert db.get("bob:old") == b"onetwo"


def test_a_value_that_only_resembles_a_manifest_is_returned_to_a_user_with_a_prefix(secured):
    manifest, _ = large_value(b"bob:odd", [b"one", b"two"])
    with client_of(secured, "bob") as db:
        db.put("bob:odd", manifest.encoded())
        assert db.get("bob:odd") == manifest.encoded()


@pytest.mark.parametrize("version", ["0.2.0", "today"])
def test_a_user_with_a_prefix_loads_and_reads_large_values(secured, tmp_path, version):
    tree = TODAY if version == "today" else unpack(RELEASES[version], tmp_path / "release")
    files, data = tmp_path / "files", random.Random(0).randbytes(1_500_000)
    files.mkdir()
    (files / version).write_bytes(data)
    for verb in ("load", "verify"):
        status, output = run_as(secured, "ann", tree.kvnode(verb, files, "--prefix", "ann:big/"))
        assert status == 0, output
    with client_of(secured, "ann") as db:
        assert dict(db.items(f"ann:big/{version}")) == {f"ann:big/{version}".encode(): data}


# ---- increments ---------------------------------------------------------------------------------


def test_an_increment_needs_the_right_to_read(secured):
    store(secured, "root", {b"bob:balance": b"4711"})
    with Caller(secured, "writer") as writer:
        other = writer.call(KV + "Increment", pb.IncrementRequest(key=b"bob:balance", by=0))
        own = writer.call(KV + "Increment", pb.IncrementRequest(key=b"writer:visits", by=2))
    assert other.code == DENIED
    assert own.parsed(pb.IncrementResponse).value == 2
