"""A cluster with TLS rejects unknown callers on every port, and fully serves known ones."""

from __future__ import annotations

import asyncio
import http.client
import json
import socket
import ssl
import subprocess
from contextlib import ExitStack

import grpc
import pytest

import kvclient
from kvclient.testing import Cluster
from kvclient.testing.history import Recorder
from kvclient.testing.run import run
from kvclient.testing.schedule import Fault
from kvclient.testing.workloads import Load
from kvnode.runtime.access.route_permissions import HTTP_ROUTES, METHODS, Requirement
from kvproto import kv_pb2
from kvproto.transport.tls import TLS
from tests.support.certificates import Authority
from tests.support.processes.commands import certs
from tests.support.processes.nodes import until

pytestmark = pytest.mark.slow

PATIENT_S = 20.0


def test_client_and_cli_need_only_the_certificate_directory(secured):
    with secured.client() as db:
        db.put("k", b"v")
        assert db.get("k") == b"v"
        db.put("listed:1", b"v")
        assert list(db.keys("listed:")) == [b"listed:1"]  # Other tests leave keys here too.
        assert all(db.status(timeout=60).values())
        db.create_keyspace("carts")
    with kvclient.Client(secured.seeds, tls=certs(secured)) as db:
        assert db.get("k") == b"v"
    command = [*secured._command, "get", "k", "--data", str(secured.directory)]
    result = subprocess.run(command, capture_output=True, check=False, timeout=60)
    assert (result.returncode, result.stdout) == (0, b"v")


def methods_called(cluster: Cluster, credentials: grpc.ChannelCredentials | None) -> dict[str, str]:
    """Call every gRPC method with an empty message, and return the status code of each."""
    address = cluster.node("n1").address
    channel = (
        grpc.insecure_channel(address)
        if credentials is None
        else grpc.secure_channel(address, credentials)
    )
    answers = {}
    with channel:
        for path in METHODS:
            try:
                # Read only the first response, because a health watch never ends.
                next(channel.unary_stream(path)(b"", timeout=PATIENT_S), None)
                answers[path] = "OK"
            except grpc.RpcError as error:
                answers[path] = error.code().name
    return answers


def test_without_a_certificate_only_public_grpc_methods_respond(secured):
    ca = (certs(secured) / "ca.crt").read_bytes()
    for path, answer in methods_called(secured, grpc.ssl_channel_credentials(ca)).items():
        assert (answer != "UNAUTHENTICATED") is (METHODS[path] is Requirement.ANYONE), path
    # Each plaintext call closes its connection, which the next call may already be using.
    assert set(methods_called(secured, None).values()) <= {"UNAUTHENTICATED", "UNAVAILABLE"}


def page(cluster: Cluster, path: str, context: ssl.SSLContext) -> int:
    port = cluster.node("n1").port + 1_000
    connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=PATIENT_S, context=context)
    try:
        connection.request("GET", path)
        return connection.getresponse().status
    finally:
        connection.close()


def test_without_a_certificate_only_public_http_routes_respond(secured):
    unknown, known = TLS(certs(secured) / "ca.crt"), TLS.of(certs(secured))
    for path, need in HTTP_ROUTES.items():
        expected = 200 if need is Requirement.ANYONE else 401
        assert page(secured, path, unknown.context()) == expected, path
        assert page(secured, path, known.context()) == 200, path
    assert page(secured, "/none", unknown.context()) == 401
    assert page(secured, "/none", known.context()) == 404


def test_certificate_from_another_authority_is_rejected(secured, tmp_path):
    stranger = Authority(tmp_path)
    files = (certs(secured) / "ca.crt", *stranger.user("admin"))
    with (
        secured.client() as db,
        pytest.raises(kvclient.Unauthenticated, match="does not trust the issuing authority"),
    ):
        db.put("a", b"1")
        kvclient.Client(secured.seeds, tls=kvclient.TLS(*files))
    with pytest.raises(kvclient.Unavailable, match="certificate was rejected"):
        kvclient.Client(secured.seeds, tls=kvclient.TLS(stranger.ca))
    until(lambda: "connection_refused from=127.0.0.1" in secured.log("n1"))
    assert secured.metric("n1", "connections_refused") > 0


def test_user_certificate_cannot_call_peer_methods(secured):
    """Not even the administrator's certificate gives access to the protocol between nodes."""
    files = [certs(secured) / name for name in ("ca.crt", "admin.key", "admin.crt")]
    shown = grpc.ssl_channel_credentials(*(file.read_bytes() for file in files))
    answers = methods_called(secured, shown)
    denied = {path for path, answer in answers.items() if answer == "PERMISSION_DENIED"}
    assert denied == {path for path, need in METHODS.items() if need is Requirement.NODE}


def test_unfinished_tls_handshakes_do_not_block_other_clients(secured):
    node = secured.node("n1")
    with ExitStack() as stack:
        ports = [node.port] * 300 + [node.port + 1_000] * 30
        idle = [stack.enter_context(socket.create_connection(("127.0.0.1", n))) for n in ports]
        for one in idle:
            one.send(b"\x16\x03")
        with secured.client() as db:
            assert db.get("none") is None
        assert page(secured, "/ready", TLS(certs(secured) / "ca.crt").context()) == 200


def test_bench_and_its_worker_processes_can_use_a_secured_cluster(secured, tmp_path):
    words = ("bench", "--seconds", "1", "--keys", "100", "--seeds", secured.seeds, "--json")
    command = [*secured._command, *words, str(tmp_path / "result.json")]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, result.stderr
    assert json.loads((tmp_path / "result.json").read_text())


@pytest.mark.long
def test_chaos_run_passes_on_a_secured_cluster():
    with Cluster(3, is_secured=True) as cluster:
        outcome = asyncio.run(
            run(
                cluster,
                Load(seconds=4.0, rate=200.0),
                [
                    Fault(at_s=0.5, kind="kill", nodes=("n2",), for_s=1.0),
                    Fault(at_s=2.0, kind="isolate", nodes=("n3",), for_s=1.0),
                ],
                Recorder(),
            )
        )
    assert outcome.is_sound, outcome.verdict


def test_topology_fetched_with_a_node_certificate_lists_all_members(secured):
    ca = [certs(secured) / name for name in ("ca.crt", "n2.key", "n2.crt")]
    shown = grpc.ssl_channel_credentials(*(file.read_bytes() for file in ca))
    with grpc.secure_channel(secured.node("n1").address, shown) as channel:
        response = channel.unary_unary("/kvnode.v1.Cluster/GetTopology")(b"", timeout=PATIENT_S)
    assert len(kv_pb2.Topology.FromString(response).members) == 3
