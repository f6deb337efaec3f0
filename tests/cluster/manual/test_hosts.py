"""Sets up a secured cluster by following the manual, on four network namespaces as machines.

The commands are taken verbatim from docs/operate/security.md. `ssh` is a script that enters a
namespace, in which /srv/kvnode is that machine's own directory.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvnode.runtime.access.route_permissions import HTTP_ROUTES, METHODS, Requirement
from tests.support.processes.nodes import environment, until

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]
PAGE = (ROOT / "docs/operate/security.md").read_text()
SRV = Path("/srv/kvnode")
PATIENT_S = 60

SSH = """#!/bin/sh
host=$1; shift
mkdir -p {hosts}/$host
exec ip netns exec {prefix}${{host##*.}} \\
    sh -c 'mount --bind "$0" {srv} && exec "$@"' {hosts}/$host "$@"
"""
PROBE = """
import http.client, json, sys
import grpc
from kvproto.transport.tls import TLS
ca, host, methods, routes = sys.argv[1], sys.argv[2], *map(json.loads, sys.argv[3:])
results = {}
for kind in ("tls", "plain"):
    shown = grpc.ssl_channel_credentials(open(ca, "rb").read())
    for path in methods:
        place = f"{host}:7001"
        to = grpc.secure_channel(place, shown) if kind == "tls" else grpc.insecure_channel(place)
        with to:
            try:
                next(to.unary_stream(path)(b"", timeout=20), None)  # a watch has no end
                results[f"{kind} {path}"] = "OK"
            except grpc.RpcError as error:
                results[f"{kind} {path}"] = error.code().name
for path in routes:
    page = http.client.HTTPSConnection(host, 8001, timeout=20, context=TLS(ca).context())
    page.request("GET", path)
    results[path] = page.getresponse().status
print(json.dumps(results))
"""


def call(*words: str) -> None:
    subprocess.run(words, check=True, capture_output=True, timeout=PATIENT_S)


def lacking() -> str:
    """Return why network namespaces cannot be used here, or "" if they can."""
    name = f"kv{os.getpid()}-try"
    try:
        call("ip", "netns", "add", name)
        call("ip", "netns", "del", name)
        SRV.mkdir(parents=True, exist_ok=True)
    except (OSError, subprocess.SubprocessError) as error:
        return f"without `ip`, and leave to make network namespaces and {SRV}: {error}"
    return ""


class Machines:
    """The hosts 10.0.0.1 to 10.0.0.4, on a private network."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._prefix = f"kv{os.getpid()}-"
        self._serving: list[subprocess.Popen[str]] = []
        path = f"{folder / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}"
        self._environment = environment(PATH=path)
        self._net = f"{self._prefix}net"

    def open(self) -> None:
        """Create the namespaces, their bridge and the `ssh` script."""
        call("ip", "netns", "add", self._net)
        call("ip", "-n", self._net, "link", "add", "name", "br0", "type", "bridge")
        call("ip", "-n", self._net, "link", "set", "br0", "up")
        for number in range(1, 5):
            host, end = f"{self._prefix}{number}", f"v{number}"
            call("ip", "netns", "add", host)
            peer = ("type", "veth", "peer", "name", "eth0", "netns", host)
            call("ip", "-n", self._net, "link", "add", end, *peer)
            call("ip", "-n", self._net, "link", "set", end, "master", "br0", "up")
            call("ip", "-n", host, "addr", "add", f"10.0.0.{number}/24", "dev", "eth0")
            call("ip", "-n", host, "link", "set", "eth0", "up")
            call("ip", "-n", host, "link", "set", "lo", "up")
        ssh = self.folder / "bin" / "ssh"
        ssh.parent.mkdir()
        ssh.write_text(SSH.format(hosts=self.folder / "hosts", prefix=self._prefix, srv=SRV))
        ssh.chmod(0o755)

    def run(self, line: str, text: str = "") -> str:
        """Run a command from the manual on the fourth machine, and return its output."""
        done = subprocess.run(
            self._on_fourth("sh", "-c", line), input=text, cwd=self.folder, env=self._environment,
            capture_output=True, text=True, timeout=PATIENT_S, check=False,
        )  # fmt: skip
        return done.stdout if done.returncode == 0 else f"FAILED {done.stderr}"

    def serve(self, line: str) -> None:
        """Start a long-running command in the background."""
        self._serving.append(
            subprocess.Popen(
                ["sh", "-c", f"exec {line}"], cwd=self.folder, env=self._environment,
                stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True,
            )
        )  # fmt: skip

    def _on_fourth(self, *words: str) -> list[str]:
        return ["ip", "netns", "exec", f"{self._prefix}4", *words]

    def close(self) -> None:
        for process in self._serving:
            process.terminate()
        with ExitStack() as steps:  # They run in reverse order, and also after one has failed.
            for name in (self._net, *(f"{self._prefix}{number}" for number in range(1, 5))):
                command = ["ip", "netns", "del", name]
                steps.callback(subprocess.run, command, check=False, capture_output=True)
            for process in self._serving:
                steps.callback(process.communicate, timeout=PATIENT_S)


@pytest.fixture(scope="module")
def machines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machines]:
    was_there = SRV.exists()
    if why := lacking():
        pytest.skip(why)
    made = Machines(tmp_path_factory.mktemp("machines"))
    try:
        made.open()
        yield made
    finally:
        made.close()
        if not was_there:
            SRV.rmdir()


def lines_of(heading: str) -> list[str]:
    """Return the commands of a section of the manual, without their comments."""
    section = PAGE.partition(f"## {heading}\n")[2].partition("\n## ")[0]
    return [re.sub(r"\s+#.*", "", line) for line in re.findall(r"^    (\S.*)$", section, re.M)]


@pytest.mark.long
def test_manuals_commands_set_up_a_secured_cluster_on_three_machines(machines):
    deployment = (ROOT / "docs/operate/deployment.md").read_text()
    settings = re.search(r"```toml\n(.*?)```", deployment, re.DOTALL)
    assert settings is not None
    (machines.folder / "cluster.toml").write_text(settings[1])
    certs, copy, serve = lines_of("A secured cluster in three commands")
    assert "n3.crt" in machines.run(certs)
    for number in "123":
        here = {"10.0.0.1": f"10.0.0.{number}", "n1": f"n{number}"}
        own_copy, own_serve = (
            re.sub(r"10\.0\.0\.1|\bn1\b", lambda found, here=here: here[found[0]], line)
            for line in (copy, serve)
        )
        assert machines.run(own_copy) == ""
        machines.serve(own_serve)
    held = {file.name for file in (machines.folder / "hosts/10.0.0.2/certs").iterdir()}
    assert held == {"ca.crt", "n2.crt", "n2.key"}  # It has no other node's key.

    shown, for_ada, add_ada, add_shop, alter_shop, remove_ada = lines_of("Users")
    admin = f"{shown}; "
    seeds = " --seeds 10.0.0.1:7001"
    status = f"{admin}kvnode status{seeds}"
    until(lambda: machines.run(status).count("\tup\t") == 3, within_s=PATIENT_S)
    assert machines.run(f"{admin}kvnode put user:1 secret{seeds}").startswith("stored")
    assert machines.run(f"{admin}kvnode keyspace create carts{seeds}").startswith("made")
    assert "ada.crt" in machines.run(for_ada)
    assert machines.run(admin + add_ada) == "ada may read in all keyspaces\n"
    assert "shop may" in machines.run(admin + add_shop, "its password\n")

    read, write = f"{admin}kvnode get user:1{seeds}", f"{admin}kvnode put user:1 x{seeds}"
    assert machines.run(f"{read} --user ada") == "secret"
    assert "ada may not write" in machines.run(f"{write} --user ada")
    shop = f"export KVNODE_PASSWORD='its password'; {admin}"
    assert (
        machines.run(f"{shop}kvnode put cart:1 tea --keyspace carts --user shop{seeds}")[:6]
        == "stored"
    )
    assert "shop may not read" in machines.run(f"{shop}kvnode get user:1 --user shop{seeds}")
    changed = "updated user shop\nshop may read in all keyspaces\n"
    assert machines.run(admin + alter_shop) == changed
    assert machines.run(f"{shop}kvnode get user:1 --user shop{seeds}") == "secret"
    assert machines.run(admin + remove_ada) == "removed user ada\n"
    assert "FAILED" in machines.run(f"{read} --user ada")

    # A caller without credentials reaches only public endpoints, on every port of every machine.
    assert "this node requires TLS" in machines.run(f"kvnode get user:1{seeds}")
    script = machines.folder / "probe.py"
    script.write_text(PROBE)
    for number in "123":
        targets = f"'{json.dumps([*METHODS])}' '{json.dumps([*HTTP_ROUTES])}'"
        text = machines.run(f"{sys.executable} {script} certs/ca.crt 10.0.0.{number} {targets}")
        for what, answer in json.loads(text).items():
            kind, _, path = what.rpartition(" ")
            is_open = (METHODS | HTTP_ROUTES)[path] is Requirement.ANYONE and kind != "plain"
            closed = (
                ("UNAUTHENTICATED", "UNAVAILABLE") if kind == "plain" else ("UNAUTHENTICATED", 401)
            )
            assert (answer not in closed) is is_open, (what, answer)
    assert machines.run(read) == "secret"
