"""Users of a secured cluster: authentication and permissions, on the gRPC and HTTP ports."""

from __future__ import annotations

import base64
import json
import subprocess
import threading
import urllib.error
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import grpc
import pytest

import kvclient
from kvclient import Right
from kvclient.testing import Cluster
from kvproto import kv_pb2
from kvproto.transport.tls import TLS
from tests.support.processes.commands import certs
from tests.support.processes.nodes import PATIENT_CLIENT, until, wait_for_topology
from tests.support.scale import scaled

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def secured(secured: Cluster) -> Cluster:
    """Provide three secured nodes with a second keyspace and several users."""
    with secured.client() as db:
        db.create_keyspace("carts")
        db.put("user:1", b"ada")
        db.keyspace("carts").put("cart:1", b"milk")
        db.create_user("reader", password="r", rights=["read"])
        db.create_user(
            "shop",
            password="s",
            rights=[
                Right("read", "carts", "cart:"),
                Right("write", "carts", "cart:"),
            ],
        )
        db.create_user("idle", password="i")
        wait_for_topology(db)
    return secured


def client(cluster: Cluster, user: str, password: str) -> kvclient.Client:
    return kvclient.Client(
        cluster.seeds,
        tls=certs(cluster),
        user=user,
        password=password,
        timeout=60,
        bounds=PATIENT_CLIENT,
    )


def command(cluster: Cluster, *words: str, typed: str = "") -> tuple[int, str]:
    """Run a command, and wait until all nodes have applied any change that it made."""
    line = [*cluster._command, *words, "--data", str(cluster.directory)]
    done = subprocess.run(
        line, input=typed, capture_output=True, text=True, timeout=60, check=False
    )
    with kvclient.Client(cluster.seeds, tls=TLS.of(certs(cluster))) as admin:
        wait_for_topology(admin)
    return done.returncode, done.stdout + done.stderr


def test_a_reader_reads_everything_and_changes_nothing(secured):
    with client(secured, "reader", "r") as db:
        assert db.get("user:1") == b"ada"
        assert db.keyspace("carts").get("cart:1") == b"milk"
        assert list(db.keys("user:")) == [b"user:1"]
        changes: list[Callable[[], object]] = [
            lambda: db.put("user:1", b"x"),
            lambda: db.delete("user:1"),
            lambda: db.incr("visits"),
            lambda: db.create_keyspace("mine"),
            lambda: db.drop_keyspace("carts"),
            lambda: db.change("remove n1"),
            lambda: db.create_user("eve", rights=["admin"]),
            lambda: db.users(),
        ]
        for change in changes:
            with pytest.raises(kvclient.PermissionDenied):
                change()
        assert db.get("user:1") == b"ada"


def test_right_on_a_prefix_grants_nothing_outside_it(secured):
    with client(secured, "shop", "s") as db:
        carts = db.keyspace("carts")
        carts.put("cart:2", b"tea")
        assert carts.get("cart:2") == b"tea"
        assert list(carts.keys("cart:2")) == [b"cart:2"]
        for refused in (
            lambda: carts.get("order:1"),
            lambda: carts.put("order:1", b"x"),
            lambda: list(carts.keys()),
            lambda: list(carts.items("c")),
            lambda: db.get("user:1"),
            lambda: list(db.keys()),
            lambda: db.conflicts(),
        ):
            with pytest.raises(kvclient.KVError):
                refused()
        with pytest.raises(kvclient.PartialFailure) as caught:
            carts.get_many(["cart:1", "order:1"])
        assert caught.value.results["cart:1"] == b"milk"
        assert isinstance(caught.value.errors["order:1"], kvclient.PermissionDenied)


def test_wrong_name_and_wrong_password_give_the_same_error(secured):
    responses = []
    for name, password in (("reader", "wrong"), ("nobody", "r")):
        with pytest.raises(kvclient.Unauthenticated) as caught:
            client(secured, name, password)
        assert str(caught.value) == f"authentication failed for {name!r}: wrong name or password"
        responses.append({reply.answer.replace(name, "") for reply in caught.value.replies})
    assert responses[0] == responses[1]


def test_plain_grpc_client_authenticates_with_a_basic_authorization_header(secured):
    ca = (certs(secured) / "ca.crt").read_bytes()
    basic = "Basic " + base64.b64encode(b"reader:r").decode()
    with grpc.secure_channel(secured.node("n1").address, grpc.ssl_channel_credentials(ca)) as to:
        get, put = (to.unary_unary(f"/kvnode.v1.KV/{name}") for name in ("Get", "Put"))
        request = kv_pb2.GetRequest(key=b"user:1").SerializeToString()
        answer = get(request, timeout=20, metadata=[("authorization", basic)])
        assert kv_pb2.GetResponse.FromString(answer).value == b"ada"
        with pytest.raises(grpc.RpcError) as caught:
            put(request, timeout=20, metadata=[("authorization", basic)])
        assert caught.value.code() is grpc.StatusCode.PERMISSION_DENIED
        with pytest.raises(grpc.RpcError) as caught:
            get(request, timeout=20)
        assert caught.value.code() is grpc.StatusCode.UNAUTHENTICATED
        topology = to.unary_unary("/kvnode.v1.Cluster/GetTopology")
        response = topology(b"", timeout=20, metadata=[("authorization", basic)])
        assert not kv_pb2.Topology.FromString(response).users


def page(cluster: Cluster, path: str, login: str = "") -> int:
    port = cluster.node("n1").port + 1_000
    request = urllib.request.Request(f"https://localhost:{port}{path}")
    if login:
        coded = base64.b64encode(login.encode()).decode()
        request.add_header("Authorization", f"Basic {coded}")
    context = TLS(certs(cluster) / "ca.crt").context()
    try:
        with urllib.request.urlopen(request, timeout=20, context=context) as answer:
            return int(answer.status)
    except urllib.error.HTTPError as error:
        error.close()
        is_challenged = error.headers.get("WWW-Authenticate", "").startswith("Basic")
        return error.code if is_challenged is (error.code == 401) else 0


def test_http_routes_require_a_login(secured):
    assert page(secured, "/") == page(secured, "/metrics", "reader:wrong") == 401
    assert page(secured, "/") == 401
    assert page(secured, "/", "idle:i") == page(secured, "/metrics", "idle:i") == 200
    assert page(secured, "/cluster.json", "idle:i") == 403  # This route shows key names.
    assert page(secured, "/cluster.json", "reader:r") == 200


def test_user_commands_manage_users_and_write_the_audit_log(secured):
    words = ("user", "add", "ann", "--read", "--write", "carts", "--password")
    granted = "ann may read in all keyspaces, write in carts\n"
    assert command(secured, *words, typed="pw\n") == (0, granted)
    with client(secured, "ann", "pw") as db:
        assert db.get("user:1") == b"ada"
        assert command(secured, "user", "alter", "ann", "--write", "carts")[0] == 0
        with pytest.raises(kvclient.PermissionDenied):
            db.get("user:1")
        assert "ann\tyes\twrite in carts" in command(secured, "user", "list")[1]
        assert command(secured, "user", "remove", "ann")[0] == 0
        with pytest.raises(kvclient.Unauthenticated):
            db.keyspace("carts").put("k", b"v")
    with client(secured, "reader", "r") as db, pytest.raises(kvclient.PermissionDenied):
        db.create_keyspace("mine")
    logs = [(secured.directory / name / "audit.log").read_text() for name in secured.ids]
    audit = "".join(logs)
    entries = [json.loads(line) for line in audit.splitlines()]
    outcomes = {(each["user"], each["address"], each["outcome"].split(",")[0]) for each in entries}
    assert {("admin", "127.0.0.1", "made"), ("reader", "127.0.0.1", "denied")} <= outcomes
    assert '"create_user": {"name": "ann", "password": "***"' in audit
    assert "pw" not in audit.replace("pwd", "")


def test_users_survive_a_restart_of_every_node(secured):
    with client(secured, "reader", "r") as db:
        for name in secured.ids:
            secured.restart(name)
        assert db.get("user:1") == b"ada"
    secured.wait_linked()
    assert "reader" in command(secured, "user", "list")[1]


@pytest.mark.long
def test_changing_users_under_load_does_not_affect_open_connections(secured):
    failed: list[BaseException] = []
    done, over = [0], threading.Event()

    def work(db: kvclient.Client) -> None:
        while not over.is_set():
            try:
                db.keyspace("carts").put(f"cart:load{done[0] % 50}", b"v")
                done[0] += 1
            except kvclient.KVError as error:
                failed.append(error)
            over.wait(0.01)  # Keep the load light, so that the nodes have capacity for the changes.

    with client(secured, "shop", "s") as db, secured.client() as admin:
        workers = [threading.Thread(target=work, args=(db,)) for _ in range(4)]
        for worker in workers:
            worker.start()
        try:
            for number in range(scaled(4, soak=20)):
                name = f"passing{number}"
                admin.create_user(name, password=name, rights=["write"])
                wait_for_topology(admin)
                with client(secured, name, name) as other:
                    other.put("other", b"v")
                    admin.alter_user(name, rights=["read"])
                    wait_for_topology(admin)
                    with pytest.raises(kvclient.PermissionDenied):
                        other.put("other", b"w")
                # This affects only new connections.
                admin.alter_user("shop", password=f"new{number}")
                admin.remove_user(name)
            until(lambda: done[0] > 100, what="100 writes")
        finally:
            over.set()
            for worker in workers:
                worker.join()
            admin.alter_user("shop", password="s")
            wait_for_topology(admin)
    assert failed == []


def test_client_authenticates_again_after_its_user_is_removed_and_recreated(secured):
    with secured.client() as admin:
        admin.create_user("bob", password="b", rights=["read"])
        wait_for_topology(admin)
        with client(secured, "bob", "b") as db:
            assert db.get("user:1") == b"ada"
            admin.remove_user("bob")
            wait_for_topology(admin)
            with pytest.raises(kvclient.Unauthenticated):
                db.get("user:1")
            admin.create_user("bob", password="b", rights=["read"])

            def is_back() -> bool:
                try:
                    return db.get("user:1") == b"ada"
                except kvclient.KVError:
                    return False

            until(is_back, what="bob's return")
        admin.remove_user("bob")


def test_a_client_that_changes_its_own_password_succeeds_and_keeps_working(secured, monkeypatch):
    with secured.client(timeout=60) as admin:
        admin.create_user("mia", password="p1", rights=["admin"])
        wait_for_topology(admin)
    shared = TLS.of(certs(secured), "mia", "p1")
    with kvclient.Client(secured.seeds, tls=shared, timeout=60) as db:
        db.alter_user("mia", password="p2")
        with secured.client(timeout=60) as admin:
            wait_for_topology(admin)
        assert "mia" in {user.name for user in db.users()}  # This opens a new connection.
    assert shared.authorization == TLS.of(certs(secured), "mia", "p1").authorization
    monkeypatch.setenv("KVNODE_PASSWORD", "p2")
    words = ("user", "alter", "mia", "--password", "--user", "mia")
    assert command(secured, *words, typed="p3\n") == (0, "updated user mia\n")
    with client(secured, "mia", "p3") as db:
        db.remove_user("mia", timeout=60)  # It cannot log in afterwards, but the change was made.


def test_a_user_who_is_removed_right_after_connecting_gets_unauthenticated(secured):
    with secured.client(timeout=60) as admin:
        admin.create_user("quin", password="q", rights=["read", "write"])
        wait_for_topology(admin)
        with secured.client(user="quin", password="q", timeout=30) as db:
            db.get("user:1")
            admin.remove_user("quin")
            wait_for_topology(admin)
            for number in range(10):
                with pytest.raises(kvclient.Unauthenticated, match="failed for 'quin'"):
                    db.get(f"user:{number}")


def test_commands_report_what_they_did_for_a_user_who_may_only_write(secured, monkeypatch):
    words = ("user", "add", "will", "--write", "default", "--read", "cartz", "--password")
    assert "keyspace 'cartz' does not exist" in command(secured, *words, typed="w\n")[1]
    with secured.client(timeout=60) as admin:
        admin.put("touched", b"v")
        admin.create_keyspace("cartz")
        wait_for_topology(admin)
    assert "rights for cartz are kept" in command(secured, "keyspace", "drop", "cartz", "--yes")[1]
    monkeypatch.setenv("KVNODE_PASSWORD", "w")
    assert command(secured, "touch", "touched", "--ttl", "500", "--user", "will") == (0, "500\n")
    status, output = command(secured, "get", "touched", "--user", "will")
    assert status == 1
    assert "will may read keyspace cartz and write keyspace default" in output
    assert command(secured, "repair", "--user", "will")[0] == 1
    logs = [secured.directory / name / "audit.log" for name in secured.ids]
    entries = [json.loads(line) for log in logs for line in log.read_text().splitlines()]
    assert ("repair", "will", "denied") in {(e["action"], e["user"], e["outcome"]) for e in entries}


def test_a_restarted_node_never_honours_a_right_that_was_revoked_while_it_was_down(secured):
    with secured.client(timeout=60) as admin:
        admin.create_user("rory", password="r", rights=["read"])
        until(lambda: page(secured, "/cluster.json", "rory:r") == 200)
        secured.kill("n1")
        admin.alter_user("rory", rights=[Right("read", "carts")])
    seen = set()

    def is_denied() -> bool:
        with suppress(OSError):  # The port is not open yet.
            seen.add(page(secured, "/cluster.json", "rory:r"))
        return 403 in seen

    with ThreadPoolExecutor(1) as pool:
        started = pool.submit(secured.start, "n1")
        until(is_denied, what="a denial")
        started.result()
    assert seen <= {503, 403}
