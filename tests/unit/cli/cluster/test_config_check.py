"""`kvnode config --check` refuses the files that `kvnode serve` refuses, and creates nothing."""

from __future__ import annotations

import pytest

from kvnode.runtime.settings import config

N1 = '[[node]]\nid = "n1"\naddress = "127.0.0.1:7001"\n'
N2 = '[[node]]\nid = "n2"\naddress = "127.0.0.1:7002"\n'
REMOTE = N2.replace("127.0.0.1", "192.0.2.1")


@pytest.fixture
def check(run, tmp_path):
    def call(text, *flags):
        (tmp_path / "cluster.toml").write_bytes(text.encode())
        before = sorted(tmp_path.rglob("*"))
        result = run("config", "--check", tmp_path / "cluster.toml", *flags)
        assert sorted(tmp_path.rglob("*")) == before
        return result

    return call


def test_a_file_with_crlf_and_a_bom_is_valid(check, tmp_path):
    valid = f"{tmp_path}/cluster.toml is valid: 2 nodes, 1 keyspace\n"
    assert check(f"\ufeff{N1}{N2}".replace("\n", "\r\n")) == (0, valid, "")


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("[[node", "cluster.toml:1"),
        (N1 + N1, "two nodes have the id"),
        (f"\ufeff{N1}[keyspace.a]\nn = 2\n".replace("\n", "\r\n"), "cluster.toml:5: keyspace a"),
        (N1 + "[limits]\nsilence_ms = 50", "must be at least 400"),
        (N1 + REMOTE, "node n2: 192.0.2.1:7002 can be reached from other machines"),
        (N1 + '[cluster]\ncerts = "missing"', "run `kvnode certs`"),
        (N1 + 'data = "cluster.toml/n1"', "is not a directory"),
        (f'{N1}data = "d"\n{N2}data = "./d"', "n1 and n2 share the data directory"),
    ],
)
def test_an_invalid_file_is_refused_with_the_reason(text, reason, check):
    status, printed, complaints = check(text)
    assert (status, printed) == (1, "")
    assert reason in complaints


@pytest.mark.slow
def test_a_secured_cluster_is_valid_with_its_certificates(check, run, tmp_path):
    secured = f'[cluster]\ncerts = "certs"\n{N1}'
    assert check(secured)[0] == 1
    assert run("certs", "--data", tmp_path)[0] == 0
    assert check(secured)[0] == 0


def test_insecure_and_node_mean_the_same_as_for_serve(check):
    assert check(N1 + REMOTE, "--insecure")[0] == 0
    assert check(N1 + REMOTE, "--node", "n1")[0] == 0


def test_an_unknown_node_is_named_once(check, tmp_path):
    complaint = f"kvnode: {tmp_path}/cluster.toml has no node 'n9'; it has n1\n"
    assert check(N1, "--node", "n9") == (1, "", complaint)


@pytest.mark.parametrize(
    ("second", "reason"),
    [
        (f'{N2}data = "./n1/"', "share the data directory"),
        (N2.replace("127.0.0.1:7002", "localhost:7001"), "both listen on 127.0.0.1:7001"),
        (N2.replace("127.0.0.1:7002", "LOCALHOST:8001"), "both listen on 127.0.0.1:8001"),
    ],
)
def test_colliding_nodes_fail_the_check_but_their_file_still_loads(second, reason, check):
    for flags in ((), ("--node", "n2")):
        status, _, complaints = check(N1 + second, *flags)
        assert (status, reason in complaints) == (1, True)
    assert len(config.parse(N1 + second).nodes) == 2


@pytest.mark.parametrize(("host", "warns"), [("192.0.2.1", True), ("192.0.2.2", False)])
def test_remote_nodes_with_one_data_path_are_warned_only_on_one_host(host, warns, check):
    text = f'{N1.replace("127.0.0.1", host)}data = "d"\n{REMOTE}data = "d"'
    status, _, complaints = check(text, "--insecure")
    assert (status, "share the data directory" in complaints) == (0, warns)


def test_a_warning_does_not_fail_the_check(check):
    status, _, complaints = check(f"{N1}{N2}[keyspace.a]\nr = 1\nw = 1")
    assert (status, "warning: keyspace a" in complaints) == (0, True)


def test_options_that_would_be_ignored_are_wrong_usage(check, run):
    assert check(N1, "--defaults")[0] == 2
    assert run("config", "--defaults", "--insecure")[0] == 2
