"""Runs the manual's commands on a cluster whose machines are separate directories.

Each machine has only the files that the manual says to copy there. Addresses and paths are changed,
and --yes is passed where a person would confirm.
"""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import kvclient
from kvclient.testing.links import Links
from tests.support.examples import blocks
from tests.support.processes.nodes import environment, finished, free_base, until

KVNODE = (sys.executable, "-m", "kvnode.cli.main")
CONFIRMED = re.compile(
    r"kvnode (add|set|replace|remove|recover|region|regroup|keyspace (alter|drop)) "
)
LIMITS = "\n[limits]\nexchange_interval_ms = 500\nexchange_grace_ms = 100\n"
REMOTE = "--seeds 10.0.0.1:7001 --certs certs"
DATA = {f"user:{number}": b"user %d" % number for number in range(1, 51)}


def three_nodes() -> str:
    """Return the cluster.toml of docs/operate/deployment.md, with fewer partitions."""
    config = blocks("operate/deployment.md", "toml")["Configuration and certificates"]
    return config.replace("[cluster]\n", "[cluster]\npartitions = 16\n")


def _end(process: subprocess.Popen[str]) -> None:
    if process.returncode is None:
        process.kill()
        process.communicate()


class Operator:
    """Types the manual's commands in the administrator's directory.

    Args:
        root: The directory that holds the administrator's directory and one for each machine.
        stack: Ends the processes.
        is_secured: Whether `deploy` creates certificates.
        links: A relay through which the initial nodes reach each other.
    """

    def __init__(
        self, root: Path, stack: ExitStack, *, is_secured: bool = True, links: Links | None = None
    ) -> None:
        self.root, self.home, self.stack = root, root / "admin", stack
        self.home.mkdir()
        self.is_secured, self.links = is_secured, links
        self.base_port = free_base(10)
        self.environment = environment()
        self.program: Sequence[str] = KVNODE
        """The installed version, which runs all further commands and nodes."""
        self.nodes: dict[str, subprocess.Popen] = {}
        self._commands: dict[str, list[str]] = {}

    @property
    def directory(self) -> Path:
        """The directory that holds `certs`, as for a cluster of the test kit."""
        return self.home

    @property
    def seeds(self) -> str:
        return self.address(1)

    def localize(self, text: str) -> str:
        """Replace the manual's addresses and paths. No address outside loopback may remain."""
        text = re.sub(r"10\.0\.0\.(\d):7001", lambda found: self.address(int(found[1])), text)
        assert set(re.findall(r"([\w.-]+):\d{4,5}\b", text)) <= {"127.0.0.1"}, text
        text = text.replace("--base-port 9001", f"--base-port {self.base_port}")
        return re.sub(r"/(mnt|tmp)/(?=backups|rehearsal)", f"{self.root}/", text)

    def address(self, machine: int) -> str:
        return f"127.0.0.1:{self.base_port + machine}"

    def deploy(self, config: str, *, data: Mapping[str, bytes] = DATA) -> None:
        """Start the nodes of a cluster.toml as in docs/operate/deployment.md, and store data."""
        text = self.localize(config)
        (self.home / "cluster.toml").write_text(text + ("" if self.links else LIMITS))
        self.run("kvnode certs" if self.is_secured else "kvnode config --key .")
        addresses = {node["id"]: node["address"] for node in tomllib.loads(text)["node"]}
        for node in addresses:
            flags = "" if self.is_secured else "--insecure"
            for peer in addresses.keys() - {node} if self.links else ():
                port = int(addresses[peer].rpartition(":")[2])
                flags += f" --peer {peer}={self.links.open((node, peer), port)}"
            self.run(f"kvnode serve --node {node} --config cluster.toml --data data {flags}")
        for node in addresses:
            self.await_log(node, " ready")
        with self.client() as db:
            db.put_many(data, w=db.topology.keyspaces["default"].n, consistency="global")

    def run(self, script: str, *, flags: str = "", status: int = 0) -> str:
        """Run each line, with `flags` added, and return the output of all, or their errors."""
        output = ""
        for line in script.splitlines():
            program, *words = shlex.split(self.localize(f"{line.partition(' #')[0]} {flags}"))
            if program == "export":
                self.environment.update(word.split("=") for word in words)
            elif words[0] == "serve":
                self.serve(words)
            else:
                process = self.start(line, flags=flags)
                printed, errors = process.communicate(timeout=180)
                assert process.returncode == status, f"{line}\n{printed}{errors}"
                output += errors if status else printed
        return output

    def start(self, line: str, *, flags: str = "") -> subprocess.Popen[str]:
        """Start one command, without waiting for it."""
        program, *words = shlex.split(self.localize(f"{line.partition(' #')[0]} {flags}"))
        assert program == "kvnode", line
        process = subprocess.Popen(
            [*self.program, *words, *(["--yes"] if CONFIRMED.match(line) else [])],
            cwd=self.home,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.stack.callback(_end, process)
        return process

    def serve(self, words: list[str]) -> None:
        """Start a node on its own machine. If it is new, wait until it accepts connections."""
        node = words[words.index("--node") + 1]
        self.copy(node, "cluster.key", *([] if "--join" in words else ["cluster.toml"]))
        if self.is_secured:
            self.copy(node, "certs/ca.crt", f"certs/{node}.crt", f"certs/{node}.key")
        self._commands[node] = words
        self._start(node)
        if "--join" in words:
            self.await_log(node, "kvnode add")

    def copy(self, node: str, *names: str) -> None:
        """Copy files from the administrator's directory to a node's machine."""
        for name in names:
            (file := self.root / node / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(self.home / name, file.with_name("copying")).replace(file)

    def restart(self, *nodes: str, flags: str = "") -> None:
        """Start stopped nodes with their first commands and `flags`, and wait until they serve."""
        for node in nodes:
            self._start(node, flags)
        for node in nodes:
            self.await_log(node, " ready")

    def refusal(self, node: str, *, flags: str = "") -> str:
        """Start a stopped node that must refuse to run, and return its output."""
        self._start(node, flags)
        assert self.nodes[node].wait(60) == 1, self.log(node)
        return self.log(node)

    def stop(self, *nodes: str) -> None:
        for node in nodes:
            self.nodes[node].terminate()
        assert [self.nodes[node].wait(60) for node in nodes] == [0] * len(nodes)

    def _start(self, node: str, flags: str = "") -> None:
        machine = self.root / node
        command = [*self.program, *self._commands[node], *flags.split()]
        with (machine / "output").open("w") as output:
            process = subprocess.Popen(
                command, cwd=machine, env=environment(), stdout=output, stderr=output
            )
        self.nodes[node] = self.stack.enter_context(finished(process))

    def log(self, node: str) -> str:
        """Return the output of a node since its latest start."""
        return (self.root / node / "output").read_text()

    def await_log(self, node: str, text: str) -> None:
        process = self.nodes[node]
        until(lambda: process.poll() is not None or text in self.log(node), what=f"{node}: {text}")
        assert process.poll() is None, self.log(node)

    def kill(self, *nodes: str) -> None:
        for node in nodes:
            self.nodes[node].kill()
            self.nodes[node].wait()

    @contextmanager
    def client(self, **options):
        login = {"tls": str(self.home / "certs"), "user": "admin"} if self.is_secured else {}
        with kvclient.Client(self.seeds, **({"timeout": 60} | login | options)) as db:
            yield db

    def check(self, *members: str) -> None:
        """Assert that the cluster has exactly these members, and still has all its data."""
        with self.client() as db:
            assert sorted(member.id for member in db.topology.members) == list(members)
            assert db.get_many(DATA) == [*DATA.values()]

    def check_replica(self, node: str) -> None:
        """Assert that one of three nodes catches up, and then holds all the data."""
        with self.client() as db:
            db.wait_converged(120)
            assert db.status(timeout=60)[node].records >= len(DATA)
            assert db.get_many(DATA, r=3) == [*DATA.values()]
