"""The credentials that a command presents to nodes."""

from __future__ import annotations

import os
import socket
import traceback
from argparse import Namespace
from pathlib import Path

import pytest

import kvclient
from kvnode.cli.access.credentials import in_environment
from kvnode.cli.main import main
from kvproto.transport.tls import usual
from tests.support.certificates import Authority

PLAIN = '[[node]]\nid = "n1"\naddress = "127.0.0.1:7001"\n'


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVNODE_CERTS", "usual")
    monkeypatch.delenv("KVNODE_USER", raising=False)


def certs_of(**words: object) -> str | None:
    """Return the certificate directory that is in use while a command runs."""
    args = Namespace(**{"certs": None, "user": None, "seeds": None, "data": Path("none")} | words)
    with in_environment(args):
        tls = usual()
        return None if tls is None else str(tls.files[0].parent)


def test_certs_option_overrides_the_cluster_directory_which_overrides_the_environment(tmp_path):
    file = tmp_path / "cluster.toml"
    file.write_text(f'{PLAIN}[cluster]\ncerts = "own"\n')
    assert certs_of(certs=Path("mine"), data=tmp_path) == "mine"
    assert certs_of(data=tmp_path) == str(tmp_path / "own")
    assert certs_of(data=tmp_path, seeds=("h:1",)) == "usual"
    assert certs_of() == "usual"
    file.write_text(PLAIN)
    assert certs_of(data=tmp_path) is None  # This cluster has no TLS.
    assert os.environ["KVNODE_CERTS"] == "usual"


def test_the_user_defaults_to_admin_and_a_password_replaces_the_certificate(monkeypatch):
    with in_environment(Namespace(certs=Path("c"), user="ada", seeds=None, data=Path())):
        assert usual().files[1].name == "ada.crt"
    assert usual().files[1].name == "admin.crt"
    monkeypatch.setenv("KVNODE_PASSWORD", "secret")
    assert usual().authorization.startswith("Basic ")
    assert len(usual().files) == 1


@pytest.mark.parametrize("command", ["get k", "status", "user list", "incr k", "hints"])
def test_a_command_names_a_missing_certificate_or_password(command, tmp_path, capsys, monkeypatch):
    monkeypatch.delenv("KVNODE_PASSWORD", raising=False)
    Authority(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as server:
        seeds = f"127.0.0.1:{server.getsockname()[1]}"
        status = main([*command.split(), "--seeds", seeds, "--certs", str(tmp_path), "--user", "x"])
    assert status != 0
    assert capsys.readouterr().err.startswith("kvnode: user x has neither a certificate nor a pass")


@pytest.mark.parametrize(
    "options",
    [
        {"user": "shop:QZ"},
        {"user": "shop:QZ", "password": "other"},
        {"tls": "kvnode://shop:QZ@127.0.0.1:1"},
    ],
)
def test_the_client_does_not_repeat_a_misplaced_password(options, tmp_path):
    Authority(tmp_path)
    with pytest.raises(kvclient.InvalidRequest) as refused:
        kvclient.Client("127.0.0.1:1", lazy=True, **{"tls": tmp_path} | options)
    assert "QZ" not in "".join(traceback.format_exception(refused.value))
