"""The commands of the scaling, backup, security and CLI guides, run on one secured cluster.

Each machine of the manual is a directory with only the files that the manual says to copy there.
The test changes addresses and paths, and passes --yes where a person would confirm.
"""

from __future__ import annotations

import json
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

import kvclient
from kvnode.cli.cluster.local import LocalCluster
from tests.support.examples import DOCS, blocks, run_python
from tests.support.processes.nodes import NO_SUSPICION, environment, finished, free_base, until

pytestmark = pytest.mark.slow

KVNODE = (sys.executable, "-m", "kvnode.cli.main")
CONFIRMED = re.compile(r"kvnode (add|set|replace|remove|recover|keyspace (alter|drop)) ")
LIMITS = NO_SUSPICION + "exchange_interval_ms = 500\nexchange_grace_ms = 100\n"
DATA = {f"user:{number}": b"user %d" % number for number in range(1, 51)}


class Operator:
    """Types the manual's commands in the administrator's directory."""

    def __init__(self, root: Path, stack: ExitStack) -> None:
        self.root, self.home, self.stack = root, root / "admin", stack
        self.home.mkdir()
        self.base_port = free_base(7)
        self.environment = environment()
        self.nodes: dict[str, subprocess.Popen] = {}

    def localize(self, text: str) -> str:
        """Replace the manual's addresses and paths. No address outside loopback may remain."""
        text = re.sub(r"10\.0\.0\.(\d):7001", lambda found: self.address(int(found[1])), text)
        assert set(re.findall(r"([\w.-]+):\d{4,5}\b", text)) <= {"127.0.0.1"}, text
        text = text.replace("--base-port 9001", f"--base-port {self.base_port}")
        return re.sub(r"/(mnt|tmp)/(?=backups|rehearsal)", f"{self.root}/", text)

    def address(self, machine: int) -> str:
        return f"127.0.0.1:{self.base_port + machine}"

    def run(self, script: str, *, flags: str = "") -> str:
        """Run each line, with `flags` added, and return the output of all."""
        output = ""
        for line in script.splitlines():
            program, *words = shlex.split(self.localize(line), comments=True)
            words += shlex.split(self.localize(flags))
            if program == "export":
                self.environment.update(word.split("=") for word in words)
                continue
            assert program == "kvnode", line
            if words[0] == "serve":
                self.serve(words)
                continue
            done = subprocess.run(
                [*KVNODE, *words, *(["--yes"] if CONFIRMED.match(line) else [])],
                cwd=self.home,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=180,
                check=False,
            )
            assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
            output += done.stdout
        return output

    def serve(self, words: list[str]) -> None:
        """Start a node on its own machine. If it is joining, wait until it accepts connections."""
        node = words[words.index("--node") + 1]
        machine = self.root / node
        (machine / "certs").mkdir(parents=True)
        files = ["cluster.key", "certs/ca.crt", f"certs/{node}.crt", f"certs/{node}.key"]
        for name in files if "--join" in words else [*files, "cluster.toml"]:
            shutil.copy(self.home / name, machine / name)
        log = machine / "output"
        with log.open("w") as output:
            process = subprocess.Popen(
                [*KVNODE, *words], cwd=machine, env=environment(), stdout=output, stderr=output
            )
        self.nodes[node] = self.stack.enter_context(finished(process))
        if "--join" in words:
            until(lambda: process.poll() is not None or "kvnode add" in log.read_text())
            assert process.poll() is None, log.read_text()

    def kill(self, *nodes: str) -> None:
        for node in nodes:
            self.nodes[node].kill()
            self.nodes[node].wait()

    @contextmanager
    def client(self):
        certs = str(self.home / "certs")
        with kvclient.Client(self.address(1), tls=certs, user="admin", timeout=60) as db:
            yield db

    def check(self, *members: str) -> None:
        """Assert that the cluster has exactly these members, and still has all its data."""
        with self.client() as db:
            assert sorted(member.id for member in db.topology.members) == list(members)
            assert db.get_many(DATA) == [*DATA.values()]


@pytest.fixture(scope="module")
def operator(tmp_path_factory):
    """Deploy the three nodes of docs/operate/deployment.md, and store some data."""
    with ExitStack() as stack:
        made = Operator(tmp_path_factory.mktemp("operations"), stack)
        config = blocks("operate/deployment.md", "toml")["Configuration and certificates"]
        config = config.replace("[cluster]\n", "[cluster]\npartitions = 16\n")
        (made.home / "cluster.toml").write_text(made.localize(config) + LIMITS)
        made.run("kvnode certs")
        for node in ("n1", "n2", "n3"):
            made.run(f"kvnode serve --node {node} --config cluster.toml --data data")
        logs = [made.root / node / "output" for node in made.nodes]
        until(lambda: all(" ready" in log.read_text() for log in logs), what="the first start")
        with made.client() as db:
            db.put_many(DATA, w=3)
        yield made


REMOTE = "--seeds 10.0.0.1:7001 --certs certs"


def test_the_data_commands_of_the_cli_guide(operator):
    page = blocks("use/cli.md")
    (operator.home / "airports.csv").write_text("iata,name\nOSL,Oslo\n")
    (operator.home / "airports.json").write_text('[{"iata": "LIM", "name": "Lima"}]')
    operator.run(page["Keys and values"] + page["Import and export"], flags=REMOTE)
    with operator.client() as db:
        assert (db.get("user:1"), db.get("visits"), db.get("name:LIM")) == (b"Ada", b"5", b"Lima")
        assert json.loads(db.get("airport:OSL")) == {"iata": "OSL", "name": "Oslo"}
        db.put("user:1", DATA["user:1"])


def test_the_benchmark_commands_of_the_cli_guide(operator):
    """The later flags override those of the guide, so that each run is short and light."""
    light = "--keys 20 --in-flight 4 --warm 0.1 --seconds 0.1"
    output = operator.run(blocks("use/cli.md")["Benchmarking"], flags=f"{REMOTE} {light}")
    assert {"a", "put", "get", "b"} <= {line.split()[0] for line in output.splitlines() if line}


def test_the_clients_of_the_security_guide_log_in(operator, monkeypatch):
    monkeypatch.chdir(operator.home)
    operator.run("kvnode certs --user ada")
    with operator.client() as db:
        db.create_user("ada", rights=["read"])
        db.create_user("shop", password="…", rights=["read"])
    values = []

    def read_as(*seeds, **options):
        with kvclient.Client(*seeds, **options, timeout=60) as db:
            values.append(db.get("user:2"))

    code = operator.localize(blocks("operate/security.md", "python")["Clients"])
    run_python(code, {"kvclient": SimpleNamespace(Client=read_as)}, DOCS / "operate/security.md")
    assert values == [DATA["user:2"]] * 2


def test_a_backup_is_rehearsed_and_undoes_a_mistaken_delete(operator):
    page = blocks("operate/backup.md")
    operator.run(page.pop("Backup and disaster recovery"), flags=REMOTE)
    with operator.client() as db:
        keys = db.count()
        db.delete("user:1")

    try:
        assert str(keys) in operator.run(page.pop("Rehearsing a restore")).splitlines()
    finally:
        rehearsal = LocalCluster.open(operator.root / "rehearsal")
        left_running = rehearsal.running()
        rehearsal.stop(rehearsal.nodes)
    assert not left_running

    (snapshot,) = (operator.root / "backups/snapshots").glob("*.json")
    script = page.pop("Keys were deleted or overwritten by mistake")
    operator.run(re.sub(r"(?<=--snapshot )\S+", snapshot.stem, script), flags=REMOTE)
    with operator.client() as db:
        assert db.get_many(DATA) == [*DATA.values()]
    assert page == {}


def test_the_scaling_guide_from_top_to_bottom(operator):
    page = blocks("operate/scaling.md")
    operator.run(page.pop("Scaling: adding, removing and replacing nodes"))
    adding = page.pop("Adding a node")

    def prepare(machine: int) -> None:
        steps = adding.replace("n4", f"n{machine}").replace("10.0.0.4", f"10.0.0.{machine}")
        operator.run(steps.partition("kvnode add")[0])

    operator.run(adding)
    operator.check("n1", "n2", "n3", "n4")
    operator.run(page.pop("Changing a node's weight, rack or address"))

    prepare(5)
    operator.run(page.pop("Replacing a node"))
    operator.check("n1", "n3", "n4", "n5")

    operator.kill("n3")
    prepare(6)
    operator.run(page.pop("Replacing a dead node"))
    operator.check("n1", "n4", "n5", "n6")
    operator.run(page.pop("Watching, pausing and cancelling rebalancing"))

    operator.run(page.pop("Keyspaces") + page.pop("Changing the replication factor"))
    with operator.client() as db:
        carts = db.topology.keyspaces["carts"]
        assert (carts.n, carts.r, carts.w, carts.is_sloppy) == (4, 3, 3, False)
    operator.run(page.pop("Dropping a keyspace"))

    operator.run(page.pop("Removing a node"))
    operator.check("n1", "n5", "n6")
    assert operator.nodes["n4"].wait(60) == 0

    operator.kill("n5", "n6")
    operator.run(page.pop("Recovering from the loss of a majority"))
    operator.check("n1")
    assert page == {}
