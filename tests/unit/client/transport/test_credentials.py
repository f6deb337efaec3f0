"""Tests of how a client chooses its credentials from its arguments and the environment."""

from __future__ import annotations

import select
import socket
from pathlib import Path

import pytest

import kvclient
from kvclient._transport.credentials import make_tls
from tests.support.certificates import Authority, encrypt


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    for folder in ("c", "usual"):
        authority = Authority(Path(folder))
        authority.user("admin")
        authority.user("ada")
    for name in ("KVNODE_CERTS", "KVNODE_USER", "KVNODE_PASSWORD"):
        monkeypatch.delenv(name, raising=False)


def test_plaintext_is_the_default():
    assert make_tls(None, None, None) is None


def test_certificate_directory_supplies_the_admin_or_the_named_user(monkeypatch):
    assert [file.name for file in make_tls("c", None, None).files] == [
        "ca.crt",
        "admin.crt",
        "admin.key",
    ]
    assert make_tls("c", "ada", None).files[1].name == "ada.crt"
    monkeypatch.setenv("KVNODE_CERTS", "usual")
    assert str(make_tls(None, "ada", None).files[1]) == "usual/ada.crt"
    assert str(make_tls(None, None, None).files[1]) == "usual/admin.crt"
    assert str(make_tls("c", None, None).files[1]) == "c/admin.crt"


def test_contradictory_or_incomplete_arguments_are_refused():
    tls = kvclient.TLS("c/ca.crt")
    assert make_tls(tls, None, None) is tls
    with pytest.raises(kvclient.InvalidRequest, match="omit user= and password="):
        make_tls(tls, "ada", None)
    with pytest.raises(kvclient.InvalidRequest, match="authentication requires TLS"):
        make_tls(None, "ada", None)
    with pytest.raises(ValueError, match="cert and key must be given together"):
        kvclient.TLS("ca.crt", "ada.crt")


@pytest.mark.parametrize("client", [kvclient.Client, kvclient.AsyncClient])
@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"tls": "nowhere"}, r"nowhere/ca\.crt cannot be read"),
        ({"tls": "c", "user": "shop"}, r"shop has neither a certificate nor a password.*shop\.crt"),
        ({"tls": "c", "user": "shop", "password": ""}, "the password of user shop is empty"),
        ({"tls": "c", "user": "ada"}, r"ada\.key cannot be read"),
        ({"tls": "c"}, r"admin\.key is encrypted"),
        ({"tls": kvclient.TLS("c")}, "not a regular file"),
    ],
)
def test_missing_credentials_are_named_before_any_connection(client, options, cause):
    Path("c/ada.key").unlink()
    encrypt(Path("c/admin.key"))
    with socket.create_server(("127.0.0.1", 0)) as server:
        with pytest.raises(kvclient.InvalidRequest, match=cause):
            client(f"127.0.0.1:{server.getsockname()[1]}", timeout=0.2, **options)
        assert select.select([server], [], [], 0)[0] == []


def test_a_kubernetes_secret_is_used_only_if_no_user_is_named():
    Path("c/admin.crt").rename("c/tls.crt")
    Path("c/admin.key").rename("c/tls.key")
    assert make_tls("c", None, None).files[1].name == "tls.crt"
    with pytest.raises(kvclient.InvalidRequest, match=r"shop\.crt does not exist"):
        make_tls("c", "shop", None)


def test_password_login_needs_only_the_ca_certificate():
    tls = make_tls("c", "ada", "secret")
    assert [file.name for file in tls.files] == ["ca.crt"]
    assert tls.authorization == "Basic YWRhOnNlY3JldA=="
    with pytest.raises(kvclient.InvalidRequest, match="authentication requires TLS"):
        make_tls(None, "ada", "secret")
