"""The CLI on keys that are written conditionally, against real nodes."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys

import pytest

from kvnode.cli.main import main
from tests.cluster.test_operations_manual import blocks
from tests.support.nodes import environment

pytestmark = pytest.mark.slow

TIMEOUT_S = 60


@pytest.fixture
def run(trio, capfd):
    """Run a command in this process, check its exit status, and return its output."""

    def call(*words, status=0):
        capfd.readouterr()
        actual = main([*map(str, words), "--seeds", ",".join(trio.local.addresses)])
        output = capfd.readouterr()
        assert actual == status, output
        return output.err if status and not output.out else output.out

    return call


def test_the_scripts_of_the_cli_guide(trio):
    command = shlex.join([sys.executable, "-m", "kvnode.cli.main"])
    flags = f"--seeds {','.join(trio.local.addresses)} --timeout {TIMEOUT_S}"
    script = f'kvnode() {{ {command} "$@" {flags}; }}\n' + blocks("cli.md")["Conditional writes"]
    done = subprocess.run(
        ["sh", "-c", script], env=environment(), capture_output=True, text=True, check=False
    )
    failed, deleted, number, created, doubled, price = done.stdout.splitlines()
    assert (failed, number, price) == ("status 3", "1", "42")
    assert int(deleted) > 0
    assert int(created) < int(doubled)
    assert done.stderr.startswith("kvnode: condition failed: the key exists")
    assert done.stderr.count("\n") == 1


@pytest.mark.parametrize("place", [(), ("--in", "room")], ids=["key", "entry"])
def test_conditions_on_keys_and_entries(run, place):
    key = ("seat", *place, "--timeout", TIMEOUT_S)
    assert "not found" in run("get", *key, "--latest", status=1)
    assert "does not exist" in run("put", "--if-present", *key, "ada", status=3)
    first = int(run("put", "--if-absent", "--ttl", 3_600, *key, "ada"))
    latest = json.loads(run("get", *key, "--latest", "--json"))
    assert (latest["version"], latest["value"]) == (str(first), "ada")
    assert latest["expires"] is not None
    second = int(run("put", "--if-value", "ada", "--exclusive", *key, "bob"))
    failure = json.loads(run("delete", *key, "--if-version", first, "--json", status=3))
    assert (failure["outcome"], failure["version"]) == ("condition failed", str(second))
    assert "not an integer" in run("next", *key, status=2)
    assert first < second < int(run("delete", *key, "--if-version", second))
    assert int(run("next", *key)) < int(run("next", *key))
