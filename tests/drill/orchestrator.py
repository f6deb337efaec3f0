"""Runs `kvnode serve` on the machines of a network, as Kubernetes would."""

from __future__ import annotations

import shutil
import ssl
import subprocess
from http.client import HTTPConnection, HTTPSConnection

from kvproto.transport.ready_probe import probe_ready
from tests.drill.network import PROXY_NAME, Network
from tests.support.processes.nodes import KVNODE, environment, until

NODES = ("n1", "n2", "n3", "n4", "n5")


class Orchestrator:
    """Starts and stops the nodes. It knows nothing about them but the status of `/ready`."""

    def __init__(self, network: Network, *, is_secured: bool, partitions: int) -> None:
        self.network, self.directory, self.partitions = network, network.directory, partitions
        self.certs = self.directory / "certs" if is_secured else None
        self._processes: dict[str, subprocess.Popen] = {}
        self.seeds = ""

    def configure(self, hosts: dict[str, str]) -> None:
        """Write cluster.toml, and create the cluster's key and the certificates that it lacks."""
        text = f'[cluster]\nname = "drill"\npartitions = {self.partitions}\n'
        text += "".join(f'[[node]]\nid = "{x}"\naddress = "{hosts[x]}:7001"\n' for x in NODES)
        (self.directory / "cluster.toml").write_text(text)
        if self.certs:
            self.command("certs", "--also", PROXY_NAME)
        elif not self.seeds:
            self.command("config", "--key", ".")
        self.seeds = ",".join(f"{host}:7001" for host in hosts.values())

    def command(self, *words: object) -> None:
        """Run a command that must succeed."""
        line = [*KVNODE, *map(str, words)]
        done = subprocess.run(
            line,
            cwd=self.directory,
            env=environment(),
            check=False,
            capture_output=True,
            text=True,
            timeout=300,
        )
        assert done.returncode == 0, done.stdout + done.stderr

    def start(self, *nodes: str) -> None:
        """Start nodes, and wait until they are ready."""
        for node in nodes:
            self._processes[node] = self.network.spawn(
                node, *KVNODE, "serve", "--node", node, "--config", "cluster.toml", "--data", node,
                "--listen", "0.0.0.0:7001", *([] if self.certs else ["--insecure"]),
                cwd=self.directory, env=environment(),
            )  # fmt: skip
        until(lambda: all(map(self._is_ready, nodes)), within_s=600, what=f"readiness of {nodes}")

    def stop(self, *nodes: str) -> None:
        for node in nodes:
            self._processes[node].terminate()
        assert [self._processes[node].wait(60) for node in nodes] == [0] * len(nodes)

    def reschedule(self, nodes: tuple[str, ...], subnet: str) -> None:
        """Stop nodes, and give each a new machine with the same disk."""
        self.stop(*nodes)
        for node in nodes:
            self.network.new_machine(node, subnet)

    def lose_disk(self, node: str) -> None:
        self._processes[node].kill()
        self._processes[node].wait()
        shutil.rmtree(self.directory / node)

    def _is_ready(self, node: str) -> bool:
        assert self._processes[node].poll() is None, (self.directory / f"{node}.log").read_text()
        address = self.network.addresses[node]
        connection = HTTPConnection(address, 8001, timeout=5)
        if self.certs:
            context = ssl.create_default_context(cafile=self.certs / "ca.crt")
            context.check_hostname = False  # The probe goes to the machine's address.
            connection = HTTPSConnection(address, 8001, timeout=5, context=context)
        response = probe_ready(connection)
        return response is not None and not response.why_not_ready
