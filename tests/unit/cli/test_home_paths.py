"""A leading `~` in options, settings and the paths of certificates."""

from __future__ import annotations

from pathlib import Path

import pytest

import kvclient
from kvnode.cli.arguments import build_parser, parse
from kvnode.cli.cluster.local import LocalCluster
from kvnode.cli.commands import COMMANDS
from kvnode.cli.data import requests
from kvproto.text.paths import user_path

CONFIG = """
[cluster]
certs = "~/certs"
[[node]]
id = "n1"
address = "127.0.0.1:21001"
data = "~/store"
"""


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    return tmp_path / "home"


@pytest.mark.parametrize("name", COMMANDS)
def test_every_path_argument_expands_the_home_directory(name, home):
    for action in build_parser(name, COMMANDS[name])._actions:
        if action.metavar in ("DIR", "FILE", "F"):
            assert Path(action.type("~/x")) == home / "x"


def test_a_value_can_come_from_a_file_in_the_home_directory(home):
    home.mkdir()
    (home / "v").write_bytes(b"1")

    assert requests._value("@~/v", is_raw=False) == b"1"


def test_settings_expand_the_home_directory(home, tmp_path):
    (tmp_path / "cluster.toml").write_text(CONFIG)
    cluster = LocalCluster(tmp_path)

    assert cluster.certs == home / "certs"
    assert cluster.nodes["n1"].folder == home / "store"


def test_certificates_are_found_in_the_home_directory(home):
    assert kvclient.TLS("~/ca.crt").files == [home / "ca.crt"]
    assert {file.parent for file in kvclient.TLS.of("~/certs").files} == {home / "certs"}


def test_data_that_is_stored_below_a_directory_named_tilde_is_still_found(tmp_path):
    (tmp_path / "~" / "store").mkdir(parents=True)

    assert user_path("~/store") == user_path("~/store", tmp_path) == tmp_path / "~" / "store"


@pytest.mark.parametrize("text", ["./~/x", "~$book.csv"])
def test_a_tilde_that_names_no_home_directory_stays(text, tmp_path):
    once = parse("up", COMMANDS["up"], [f"--data={text}"]).data

    assert user_path(once) == once == tmp_path / text
