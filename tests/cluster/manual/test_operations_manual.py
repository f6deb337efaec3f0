"""The commands of the scaling, backup, security and CLI guides, run on one secured cluster."""

from __future__ import annotations

import json
import re
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import redis

import kvclient
from kvnode.cli.cluster.local import LocalCluster
from tests.support.examples import DOCS, blocks, run_python
from tests.support.processes.nodes import until
from tests.support.processes.operator import DATA, REMOTE, Operator, three_nodes

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def operator(tmp_path_factory):
    """Deploy the three nodes of docs/operate/deployment.md, and store some data."""
    with ExitStack() as stack:
        made = Operator(tmp_path_factory.mktemp("operations"), stack)
        made.deploy(three_nodes())
        yield made


@pytest.mark.long
def test_the_data_commands_of_the_cli_guide(operator):
    page = blocks("use/cli.md")
    (operator.home / "airports.csv").write_text("iata,name\nOSL,Oslo\n")
    (operator.home / "airports.json").write_text('[{"iata": "LIM", "name": "Lima"}]')
    operator.run(page["Keys and values"] + page["Import and export"], flags=REMOTE)
    with operator.client() as db:
        assert (db.get("user:1"), db.get("visits"), db.get("name:LIM")) == (b"Ada", b"5", b"Lima")
        assert json.loads(db.get("airport:OSL")) == {"iata": "OSL", "name": "Oslo"}
        db.put("user:1", DATA["user:1"])


@pytest.mark.long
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


@pytest.mark.long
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
    script = page.pop("Keys were deleted or lost")
    operator.run(re.sub(r"(?<=--snapshot )\S+", snapshot.stem, script), flags=REMOTE)
    with operator.client() as db:
        assert db.get_many(DATA) == [*DATA.values()]
    assert page == {}


@pytest.mark.long
def test_a_keyspace_that_is_beyond_repair_is_restored(operator):
    operator.run("kvnode keyspace create broken\nkvnode put k good --keyspace broken", flags=REMOTE)
    script = """kvnode backup repairs
kvnode put k bad --keyspace broken
kvnode keyspace drop broken
kvnode restore repairs --keyspace broken
kvnode restore repairs --keyspace default --into restored"""
    operator.run(script, flags=REMOTE)
    with operator.client() as db:
        assert db.keyspace("broken").get("k") == b"good"
        assert db.keyspace("restored").get_many(DATA) == [*DATA.values()]
        db.put("user:1", b"bad")

    certs = operator.home / "certs"
    login = {"ssl_certfile": certs / "admin.crt", "ssl_keyfile": certs / "admin.key"}
    port = operator.base_port + 1
    with redis.Redis("127.0.0.1", port, ssl=True, ssl_ca_certs=certs / "ca.crt", **login) as node:
        node.flushdb()
    operator.run("kvnode restore repairs --keyspace default", flags=REMOTE)
    operator.check("n1", "n2", "n3")
    operator.run("kvnode keyspace drop broken\nkvnode keyspace drop restored", flags=REMOTE)


def test_the_repair_commands_of_the_troubleshooting_guide(operator):
    operator.run("kvnode hints\nkvnode wait-converged\nkvnode repair", flags=REMOTE)


def cancel_and_resume(operator, change: str) -> None:
    """Pause rebalancing, cancel a change while its command waits, and then finish the move."""
    operator.run("kvnode transfers --pause", flags=REMOTE)
    waiting = operator.start(change)
    until(lambda: "waiting" in operator.run("kvnode transfers", flags=REMOTE), what="the change")
    operator.run("kvnode transfers --cancel", flags=REMOTE)
    _, error = waiting.communicate(timeout=60)
    assert (waiting.returncode, "did not move" in error) == (1, True), error
    operator.run("kvnode transfers --resume\nkvnode transfers --watch", flags=REMOTE)
    with operator.client() as db:
        assert db.plan("transfers --resume").copies == 0


@pytest.mark.long
def test_the_scaling_guide_from_top_to_bottom(operator):
    page = blocks("operate/scaling.md")
    operator.run(page.pop("Scaling: adding, removing and replacing nodes"))
    assert "no data to move" in operator.run(page.pop("Regrouping"))
    adding = page.pop("Adding a node")

    def prepare(machine: int) -> None:
        steps = adding.replace("n4", f"n{machine}").replace("10.0.0.4", f"10.0.0.{machine}")
        operator.run(steps.partition("kvnode add")[0])

    operator.run(adding)
    operator.check("n1", "n2", "n3", "n4")
    cancel_and_resume(operator, "kvnode set n4 --weight 0 --seeds 10.0.0.1:7001")
    assert "moved 0" not in operator.run(page.pop("Changing a node's weight, rack or address"))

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
