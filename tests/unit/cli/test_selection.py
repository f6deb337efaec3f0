"""How a command chooses between --seeds, --data and KVNODE_URL."""

import os
from pathlib import Path

import pytest

from kvnode.cli.access.credentials import in_environment
from kvnode.cli.arguments import command_line, parse
from kvnode.cli.cluster.local import LocalCluster
from kvnode.cli.commands import COMMANDS
from kvnode.cli.selection import select_cluster
from kvnode.runtime.settings.config import default_config
from kvproto.transport.tls import basic, usual
from tests.support.fakes.cluster import FakeCluster

URL = "kvnode://127.0.0.1:1/carts?timeout=2&region=eu&consistency=local"


@pytest.fixture(autouse=True)
def environment(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KVNODE_URL", URL)


@pytest.fixture
def remote(monkeypatch):
    fake = FakeCluster()
    monkeypatch.setenv("KVNODE_URL", f"kvnode://{fake.seeds}")
    yield fake
    fake.close()


def selected(name, *words):
    arguments = parse(name, COMMANDS[name], words)
    select_cluster(arguments, is_read_only=False)
    return arguments


def test_options_override_the_url_and_a_named_cluster_ignores_the_variable():
    def settings(*words):
        found = selected("get", "k", *words)
        return found.seeds, found.keyspace, found.timeout, found.region, found.consistency

    assert settings() == settings("--seeds", URL) == (("127.0.0.1:1",), "carts", 2, "eu", "local")
    options = "--keyspace default --timeout 5 --region us --consistency each"
    assert settings(*options.split())[1:] == ("default", 5, "us", "each")
    assert settings("--data", ".kvnode") == (None, "default", 5, None, None)
    assert settings("--seeds", "127.0.0.1:2") == (("127.0.0.1:2",), "default", 5, None, None)


def test_the_url_does_not_narrow_a_backup_or_configure_a_keyspace():
    backup = selected("backup", "folder")
    assert (backup.keyspace, backup.consistency, backup.timeout) == ([], "each", 30)
    assert selected("keyspace create", "new").consistency is None


def test_only_reads_use_the_variable_if_there_is_also_a_local_cluster(run, remote, base_port):
    assert run("put", "k", "v")[0] == 0
    LocalCluster.create(Path(".kvnode"), default_config(3, base_port))
    for command in ("delete k", "keyspace drop carts --yes", "restore folder", "bench"):
        status, _, error = run(*command.split())
        assert status == 2 and "--data .kvnode" in error
    assert run("get", "k")[1].strip() == "v"
    assert run("delete", "k", "--seeds", os.environ["KVNODE_URL"])[0] == 0


def test_the_level_in_the_url_does_not_prevent_a_conditional_command(run):
    for command in ("get k --latest", "put k v --if-absent"):
        assert "no node answers at 127.0.0.1:1: check KVNODE_URL" in run(*command.split())[2]


def test_the_url_that_up_prints_selects_the_local_cluster(run, fake_serve, base_port, monkeypatch):
    try:
        _, out, _ = run("up", "--nodes", "1", "--base-port", str(base_port), "--detach")
    finally:
        run("down")
    assert "put hello world --data .kvnode" in out  # The variable names another cluster.
    url = out.partition("KVNODE_URL=")[2].split()[0]
    assert url == f"kvnode://{LocalCluster.open(Path('.kvnode')).addresses[0]}"
    monkeypatch.setenv("KVNODE_URL", f"{url}/carts")
    arguments = selected("put", "k", "v")
    assert (arguments.seeds, arguments.keyspace) == (None, "carts")


def test_the_credentials_in_the_url_are_used_while_the_command_runs(monkeypatch):
    monkeypatch.setenv("KVNODE_URL", "kvnode://shop:secret@127.0.0.1:1?tls=certs")
    before = dict(os.environ)
    with in_environment(arguments := selected("status")):
        assert usual().authorization == basic("shop", "secret")
        assert command_line("hints", arguments.data) == "kvnode hints"
    with in_environment(selected("status", "--user", "ada", "--certs", "mine")):
        assert usual().files[1] == Path("mine/ada.crt")
    assert dict(os.environ) == before


@pytest.mark.parametrize("password", ["QZ@QZ", "QZ/QZ", "QZ#QZ,QZ"])
@pytest.mark.parametrize(
    "command", ["status", "status --seeds {}", "status {}", "--seeds={} status", "config --of {}"]
)
def test_no_error_shows_the_password(run, command, password, monkeypatch):
    monkeypatch.delenv("KVNODE_CERTS", raising=False)
    monkeypatch.setenv("KVNODE_URL", url := f"kvnode://shop:{password}@127.0.0.1:1")
    status, out, error = run(*command.format(url).split())
    assert status == 2 and "QZ" not in out + error


@pytest.mark.parametrize(
    "command",
    [
        "get k shop:QZ@127.0.0.1:1",
        "get k redis://127.0.0.1:1?password=QZ",
        "get k redis://QZ@127.0.0.1",
        "get k redis:/shop:QZ@127.0.0.1",
        "get k kvnode://shop:QZ'\"\\QZ@127.0.0.1",
        "get k KVNODE_PASSWORD=QZ",
        "get k -pQZ",
        "get k --data kvnode://shop:QZ//QZ@127.0.0.1:1",
        "set k kvnode://shop:QZ'QZ@127.0.0.1:1",
        "-aQZ get k",
        "--pass=QZ get k",
        "REDISCLI_AUTH=QZ import",
        "user add ada QZ",
        "user add ada:QZ",
        "user add ada --password QZ",
        "user add ada --password --QZ",
        "user alter ada --password=QZ",
        "certs --node kvnode://shop:QZ=QZ@127.0.0.1:1",
        "plan kvnode://shop:QZ@127.0.0.1:1 --seeds 127.0.0.1:1",
    ],
)
def test_no_error_repeats_a_misplaced_password(run, command):
    status, out, error = run(*command.split())
    assert status != 0
    assert "QZ" not in (out + error).upper()


def test_a_traceback_hides_a_password_but_not_a_key_that_resembles_one(run, monkeypatch):
    monkeypatch.setenv("KVNODE_DEBUG", "1")
    assert "QZ" not in run("status", "kvnode://shop:QZ@127.0.0.1:1")[2]
    assert "user:ada@example.org" in run("status", "user:ada@example.org")[2]
