"""How a client combines its arguments, its URL and the environment."""

import asyncio
import os
import traceback

import pytest

import kvclient
from kvclient._calls.client_settings import parse_seeds
from kvclient._transport.credentials import make_tls
from kvclient.testing import Cluster
from kvproto.transport.tls import basic
from tests.support.certificates import Authority


def test_both_clients_connect_by_url_and_by_the_variable(cluster, monkeypatch):
    with kvclient.Client(f"kvnode://{cluster.seeds}") as db:
        db.put("k", b"v")
    monkeypatch.setenv("KVNODE_URL", f"kvnode://{cluster.seeds}/default?timeout=30\n")

    async def read():
        async with kvclient.AsyncClient() as db:
            return await db.get("k")

    with kvclient.Client() as db:
        assert db.get("k") == asyncio.run(read()) == b"v"


def test_arguments_override_the_url_even_if_they_equal_the_defaults(monkeypatch):
    def settings(*seeds, **options):
        db = kvclient.AsyncClient(*seeds, **options)
        return db.name, db._connection.timeout_s, *db._connection._regions

    query = "timeout=2&region=eu&failover=us&consistency=local"
    monkeypatch.setenv("KVNODE_URL", f"kvnode://127.0.0.1:1/carts?{query}")
    assert settings() == ("carts", 2, "eu", ("us",), "local")
    given = {"keyspace": "default", "timeout": 5.0, "region": "us", "failover": ()}
    assert settings(**given, consistency="each") == ("default", 5, "us", (), "each")
    assert settings("127.0.0.1:1") == ("default", 5, "", (), "")


@pytest.mark.parametrize("client", [kvclient.Client, kvclient.AsyncClient])
@pytest.mark.parametrize(
    "value", ["", "kvnode://u:QZ/QZ@127.0.0.1:1", "redis://:QZ,QZ@127.0.0.1:1"]
)
def test_a_missing_or_invalid_variable_is_named_without_its_password(client, value, monkeypatch):
    monkeypatch.setenv("KVNODE_URL", value)
    with pytest.raises(kvclient.InvalidRequest, match="KVNODE_URL") as raised:
        client()
    assert "QZ" not in "".join(traceback.format_exception(raised.value))


def test_a_password_is_used_only_for_its_own_user_and_only_with_tls(tmp_path, monkeypatch):
    def login(start, user=None, password=None):
        url = parse_seeds(f"kvnode://{start}@127.0.0.1:1?tls={tmp_path}")
        tls = make_tls(None, user, password, url)
        return tls.authorization or tls.files[1].name

    Authority(tmp_path).user("ada")
    for name in ("KVNODE_CERTS", "KVNODE_USER", "KVNODE_PASSWORD"):
        monkeypatch.delenv(name, raising=False)
    assert login("shop:a%2Fb") == basic("shop", "a/b")
    assert login("shop:old", password="new") == basic("shop", "new")
    assert login("ada") == login("shop:secret", user="ada") == "ada.crt"
    monkeypatch.setenv("KVNODE_PASSWORD", "usual")
    assert login("ada") == basic("ada", "usual")
    monkeypatch.setenv("KVNODE_USER", "shop")
    assert login("ada") == "ada.crt"
    assert login("") == basic("shop", "usual")
    with pytest.raises(kvclient.InvalidRequest, match="requires TLS"):
        kvclient.AsyncClient("kvnode://shop:secret@127.0.0.1:1")


def test_the_variable_is_hidden_while_a_test_cluster_is_open(monkeypatch):
    monkeypatch.setenv("KVNODE_URL", "kvnode://127.0.0.1:1")
    kit = Cluster(1)
    kit.open()
    try:
        assert "KVNODE_URL" not in os.environ
    finally:
        kit.close()
    assert os.environ["KVNODE_URL"] == "kvnode://127.0.0.1:1"
