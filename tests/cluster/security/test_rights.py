"""Ways in which a user with limited rights could once reach other users' data or the cluster."""

from __future__ import annotations

import os
import random
import socket
import subprocess
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from urllib.parse import quote

import pytest

import kvclient
from kvclient import Right
from kvclient.testing import Cluster
from kvnode.cli.main import main
from kvproto import kv_pb2 as pb
from kvproto.formats.parts import Card
from tests.support.clients.callers import CLUSTER, KV, PASSWORD, Caller, client_of, large_value
from tests.support.processes.nodes import until, wait_for_topology
from tests.support.processes.releases import LATEST, TODAY, unpack
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

DENIED = "PERMISSION_DENIED"
USERS = {
    "root": [Right("admin")],
    "ann": [Right("read", "default", "ann:"), Right("write", "default", "ann:")],
    "bob": [Right("read", "default", "bob:"), Right("write", "default", "bob:")],
    "writer": [Right("write", "default"), Right("read", "default", "writer:")],
    "auditor": [Right("read", "default")],
    "keeper": [Right("admin", "vault")],
    "idle": [],
}


@pytest.fixture(scope="module")
def secured(secured: Cluster) -> Cluster:
    with secured.client(timeout=30) as db:
        db.create_keyspace("vault")
        for name, rights in USERS.items():
            db.create_user(name, password=PASSWORD, rights=rights)
        wait_for_topology(db)
    return secured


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


def test_a_url_logs_in_a_client_and_a_command(secured, monkeypatch, capfd):
    login = f"bob:{quote(PASSWORD, safe='')}"
    url = f"kvnode://{login}@{secured.seeds}?tls={quote(str(secured.directory))}/certs&timeout=60"
    monkeypatch.delenv("KVNODE_CERTS")
    monkeypatch.setenv("KVNODE_URL", url)
    with kvclient.Client() as db:
        assert db.ping()
        db.create_keyspace("default", exist_ok=True)  # Bob has no `admin` right.
        db.put("bob:url", b"by url")
    assert main(["get", "bob:url"]) == 0
    assert main(["get", "ann:url"]) == 1
    output = capfd.readouterr()
    assert "by url" in output.out and "permission denied" in output.err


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

        # A forged token cannot probe the keys of other keyspaces.
        request.after = b"s" + (now_ms - 8).to_bytes(8)
        assert auditor.call(CLUSTER + "ListConflicts", request).code == "INVALID_ARGUMENT"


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


@pytest.mark.parametrize("version", long_except([LATEST.name, "today"], "today"))
def test_a_user_with_a_prefix_loads_and_reads_large_values(secured, tmp_path, version):
    tree = TODAY if version == "today" else unpack(LATEST, tmp_path / "release")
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


# ---- changes of the cluster ---------------------------------------------------------------------


def change_request(*changes: pb.Change) -> pb.ChangeTopologyRequest:
    return pb.ChangeTopologyRequest(id=os.urandom(16), changes=changes)


@pytest.mark.parametrize("method", ["ChangeTopology", "PlanTopology"])
@pytest.mark.parametrize("user", ["idle", "keeper"])
def test_a_node_connects_to_no_address_for_a_user_without_the_right(secured, user, method):
    with socket.create_server(("127.0.0.1", 0)) as listener, Caller(secured, user) as caller:
        new = pb.Member(id="n9", address=f"127.0.0.1:{listener.getsockname()[1]}")
        changes = (
            pb.Change(add_node=new),
            pb.Change(replace_node=pb.NodeReplaced(node="n2", by=new)),
        )
        codes = [caller.call(CLUSTER + method, change_request(each)).code for each in changes]
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()[0].close()
    assert codes == [DENIED, DENIED]


def test_the_right_is_checked_before_a_password_is_looked_at(secured):
    """A node that had begun to hash these passwords would refuse them as too long."""
    other = pb.Change(create_user=pb.UserSettings(name="eve", password="p" * 2_000))
    own = pb.Change(alter_user=pb.UserSettings(name="idle", password="p" * 2_000))
    with Caller(secured, "idle") as idle:
        for changes in ([other], [own, own]):
            assert idle.call(CLUSTER + "ChangeTopology", change_request(*changes)).code == DENIED
        assert idle.call(CLUSTER + "PlanTopology", change_request(own)).code == DENIED
        assert idle.call(CLUSTER + "ChangeTopology", change_request(own)).code == "INVALID_ARGUMENT"


def test_plans_and_kicks_need_a_right(secured):
    alter = pb.Change(alter_keyspace=pb.KeyspaceSettings(name="vault", w=3))
    calls = [
        (CLUSTER + "GetConvergence", pb.GetConvergenceRequest()),
        (CLUSTER + "PlanTopology", change_request()),
        (CLUSTER + "GetConvergence", pb.GetConvergenceRequest(kick=True)),
        (CLUSTER + "PlanTopology", change_request(alter)),
    ]
    for user, allowed in {"idle": 1, "ann": 3, "keeper": 4}.items():
        with Caller(secured, user) as caller:
            codes = [caller.call(*call).code for call in calls]
        assert codes == ["OK"] * allowed + [DENIED] * (len(calls) - allowed), user


def test_a_retry_succeeds_after_its_change_has_removed_the_callers_right(secured):
    with secured.client(timeout=30) as db:
        db.create_user("leaver", password=PASSWORD, rights=["admin"])
        wait_for_topology(db)
    request = change_request(pb.Change(alter_user=pb.UserSettings(name="leaver", judges=True)))
    with Caller(secured, "leaver") as leaver:
        first, retry = (leaver.call(CLUSTER + "ChangeTopology", request) for _ in range(2))
    assert first.code == "OK"
    assert retry == first


@pytest.mark.parametrize(
    "words",
    long_except(
        ["why-not-reaped k", "conflicts", "repair", "compact", "wait-converged", "remove n3 --yes"],
        "repair",
        "wait-converged",
        "remove n3 --yes",
    ),
)
def test_the_command_reports_a_denial_as_one(secured, words):
    status, output = run_as(secured, "idle", TODAY.kvnode(*words.split()))
    assert status == 1
    assert output.startswith("kvnode: permission denied: idle may not"), output


def test_the_client_reports_a_denial_of_its_stream_as_one(secured):
    certs = secured.directory / "certs"
    as_node = kvclient.TLS(certs / "ca.crt", certs / "n1.crt", certs / "n1.key")
    with kvclient.Client(secured.seeds, tls=as_node, timeout=20) as db:
        for call in (lambda: db.get("k"), lambda: db.put("k", b"v"), lambda: list(db.keys())):
            with pytest.raises(kvclient.PermissionDenied):
                call()


@pytest.mark.parametrize(("fault", "cure"), [("pause", "resume"), ("kill", "start")])
def test_the_client_reports_a_denial_as_one_while_a_node_is_away(secured, fault, cure):
    with client_of(secured, "idle") as db:
        assert isinstance(db.convergence(), kvclient.Convergence)
        getattr(secured, fault)("n1")
        try:
            puts = [partial(db.put, f"k{number}", b"v") for number in range(6)]
            for call in (*puts, lambda: db.create_keyspace("mine"), lambda: db.plan("remove n3")):
                with pytest.raises(kvclient.PermissionDenied):
                    call()
        finally:
            getattr(secured, cure)("n1")
            secured.wait_linked()


# ---- the change feed ----------------------------------------------------------------------------


def test_a_revoked_right_ends_a_waiting_call_of_the_change_feed(secured):
    with secured.client(timeout=30) as db, ThreadPoolExecutor() as pool:
        db.create_keyspace("news", feed=600)
        db.create_user("eve", password=PASSWORD, rights=[Right("read", "news", "eve:")])
        wait_for_topology(db)
        with client_of(secured, "eve") as eve:
            news = eve.keyspace("news")
            for denied in (news.changes, partial(eve.alter_keyspace, "news", feed=0)):
                with pytest.raises(kvclient.PermissionDenied):
                    denied()
            cursor = news.changes(prefix="eve:").cursor
            waiting = pool.submit(news.changes, cursor, prefix="eve:", wait=60)
            until(lambda: any(secured.metric(name, "feed_calls") for name in secured.ids))
            db.alter_user("eve", rights=[Right("read", "news", "other:")])
            with pytest.raises(kvclient.PermissionDenied):
                waiting.result(20)
