"""The manual's procedures for disks, certificates and configuration files, on separate machines."""

from __future__ import annotations

import re
import shutil
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from kvnode.storage.rebuild import REBUILDS_MAX
from tests.support.examples import DOCS
from tests.support.processes.nodes import until
from tests.support.processes.operator import DATA, REMOTE, Operator, three_nodes

pytestmark = pytest.mark.slow


def command_of_unit(node):
    """Return the command of the systemd unit, with paths in the machine's directory."""
    unit = (DOCS / "deploy/kvnode@.service").read_text()
    (command,) = re.findall(r"^ExecStart=/opt/kvnode/bin/(.*)", unit, re.MULTILINE)
    command = command.replace("/etc/kvnode/", "").replace("/var/lib/kvnode/%i", "data")
    assert "/" not in command
    return command.replace("%i", node)


@pytest.fixture(scope="module")
def operator(tmp_path_factory):
    """Deploy a cluster without TLS, and then turn TLS on as docs/operate/security.md says."""
    with ExitStack() as stack:
        made = Operator(tmp_path_factory.mktemp("maintenance"), stack, is_secured=False)
        made.deploy(three_nodes())
        made.stop(*made.nodes)
        made.is_secured = True
        made.run("kvnode certs")
        for node in made.nodes:
            made.run(command_of_unit(node))
        for node in made.nodes:
            made.await_log(node, " ready")
        yield made


def test_a_cluster_that_was_secured_later_keeps_its_data_and_refuses_plaintext(operator):
    operator.check("n1", "n2", "n3")
    assert "requires TLS" in operator.run("kvnode get user:1 --seeds 10.0.0.1:7001", status=1)


def test_quorums_are_changed_in_the_files_of_stopped_nodes(operator):
    operator.stop(*operator.nodes)
    with (operator.home / "cluster.toml").open("a") as file:
        file.write("[keyspace.default]\nr = 1\nw = 3\n")
    for node in operator.nodes:
        operator.copy(node, "cluster.toml")
    operator.restart(*operator.nodes)
    with operator.client() as db:
        default = db.topology.keyspaces["default"]
        assert (default.r, default.w) == (1, 3)
    operator.check_replica("n1")


def test_certificates_are_renewed_without_a_restart(operator):
    operator.run("kvnode certs --renew --days 100")
    for node in operator.nodes:
        operator.copy(node, f"certs/{node}.crt")
    operator.check("n1", "n2", "n3")
    until(
        lambda: all(operator.log(node).count("certificate_loaded") > 1 for node in operator.nodes),
        what="loading the new certificates",
    )


def test_lost_credentials_of_the_administrator_are_issued_again(operator):
    for name in ("admin.crt", "admin.key"):
        (operator.home / "certs" / name).unlink()
    operator.run("kvnode certs")
    assert operator.run("kvnode get user:1", flags=REMOTE).encode() == DATA["user:1"]


def expire(home, name):
    """Replace a certificate by one that is the same, but has expired."""
    file, now = home / name, datetime.now(UTC)
    old = x509.load_pem_x509_certificate(file.read_bytes())
    dates = now - timedelta(days=2), now - timedelta(days=1)
    builder = x509.CertificateBuilder(
        old.issuer, old.subject, old.public_key(), old.serial_number, *dates, list(old.extensions)
    )
    key = serialization.load_pem_private_key((home / "ca.key").read_bytes(), None)
    file.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))


def test_a_node_starts_again_once_its_expired_certificate_is_renewed(operator):
    operator.stop("n2")
    expire(operator.home, "certs/n2.crt")
    operator.copy("n2", "certs/n2.crt")
    assert "expired" in operator.refusal("n2")
    operator.run("kvnode certs")
    operator.copy("n2", "certs/n2.crt")
    operator.restart("n2")
    operator.check_replica("n2")


@pytest.mark.parametrize("lost", ["data", "data/store"])
def test_a_node_that_has_lost_its_disk_or_its_store_refills(operator, lost):
    operator.kill("n2")
    shutil.rmtree(operator.root / "n2" / lost)
    operator.restart("n2")
    operator.check_replica("n2")


@pytest.mark.long
def test_an_old_data_directory_is_restored_in_place_and_then_elsewhere(operator):
    machine = operator.root / "n2"
    operator.stop("n2")
    shutil.copytree(machine / "data", machine / "saved")
    operator.restart("n2")
    operator.check_replica("n2")

    operator.kill("n2")
    shutil.rmtree(machine / "data")
    shutil.copytree(machine / "saved", machine / "data")
    operator.restart("n2")
    operator.await_log("n2", "store_is_older")
    operator.check_replica("n2")

    operator.kill("n2")
    assert "--restored" in operator.refusal("n2", flags="--data saved")
    operator.restart("n2", flags="--data saved --restored")
    operator.await_log("n2", "store_is_older")
    operator.check_replica("n2")
    operator.stop("n2")
    assert re.search(r"n2 last ran at \S+/n2/saved ", operator.refusal("n2"))
    operator.restart("n2", flags="--data saved")
    operator.check_replica("n2")


def test_a_store_that_keeps_failing_is_moved_to_another_disk(operator):
    machine = operator.root / "n3"
    operator.stop("n3")
    (machine / "data/store.rebuilds").write_text("damaged\n" * REBUILDS_MAX)
    (manifest,) = machine.glob("data/store/MANIFEST-*")
    manifest.write_bytes(b"damaged" * 10)
    assert "--restored" in operator.refusal("n3")

    shutil.copytree(machine / "data", machine / "disk", ignore=lambda *_: ["store.rebuilds"])
    operator.restart("n3", flags="--data disk --restored")
    operator.check_replica("n3")


def test_an_empty_machine_takes_the_place_of_a_dead_node(operator):
    operator.kill("n3")
    advice = operator.refusal("n3", flags="--data elsewhere")
    assert "or an empty one" in advice
    operator.restart("n3", flags="--data elsewhere --restored")
    operator.check_replica("n3")
    operator.stop("n3")
    operator.restart("n3", flags="--data elsewhere")
    operator.check_replica("n3")
