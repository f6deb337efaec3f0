"""The procedures of docs/operate/certificates.md on real nodes, under load and with a kill.

Each node has a directory of its own with only its own files, as on separate machines.
"""

from __future__ import annotations

import shutil
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from cryptography import x509

import kvclient
from kvclient.testing import Cluster
from kvnode.cli.main import main
from kvnode.storage.durable import write_file
from kvproto.transport.tls import TLS, node_name
from tests.support.openssl import OwnAuthority, mount_secret, needs_openssl
from tests.support.processes.nodes import until

pytestmark = [pytest.mark.slow, needs_openssl]
PATIENT_S = 30.0


class Machines(Cluster):
    """A cluster whose nodes each read a cluster.toml and a mounted secret of their own."""

    def _serve(self, files, name):
        command = super()._serve(files, name)
        at = command.index("--config") + 1
        home = self.directory / f"machine-{name}"
        home.mkdir()
        shutil.copy(command[at], home / "cluster.toml")
        shutil.copy(self.directory / "cluster.key", home)
        self.deliver(name, self.directory / "certs", "ca.crt", f"{name}.crt", f"{name}.key")
        command[at] = str(home / "cluster.toml")
        return command

    def secret(self, node: str) -> Path:
        return self.directory / f"machine-{node}" / "certs"

    def deliver(self, node: str, source: Path, *names: str) -> None:
        """Update these files of a node's secret from `source`, and keep the others."""
        wanted = {"ca.crt": "ca.crt", "tls.crt": f"{node}.crt", "tls.key": f"{node}.key"}
        files = [
            source / name if name in names else self.secret(node) / own
            for own, name in wanted.items()
        ]
        mount_secret(self.secret(node), *(file.read_bytes() for file in files))

    def presented(self, node: str) -> x509.Certificate:
        """Return the certificate that a node presents to a new connection."""
        context = TLS.of(self.directory / "certs").context()
        with (
            socket.create_connection(("127.0.0.1", self.node(node).port), PATIENT_S) as plain,
            context.wrap_socket(plain, server_hostname=node_name(node)) as secured,
        ):
            return x509.load_der_x509_certificate(secured.getpeercert(binary_form=True))


@contextmanager
def writing(cluster: Cluster) -> Iterator[list[str]]:
    """Write keys throughout the block; then require that none failed and that all are stored."""
    written, failures, stop = [], [], threading.Event()

    def write() -> None:
        while not stop.wait(0.01):
            key = f"k{len(written)}"
            try:
                db.put(key, b"v")
                written.append(key)
            except kvclient.KVError as error:
                failures.append(error)

    with cluster.client(timeout=PATIENT_S) as db:
        writer = threading.Thread(target=write)
        writer.start()
        try:
            yield written
        finally:
            stop.set()
            writer.join()
        assert failures == []
        assert {key.decode() for key in db.keys("k")} == set(written)


def test_renewal_rotation_and_a_move_to_an_own_authority_lose_no_write(tmp_path):
    own = OwnAuthority(tmp_path / "own")
    with Machines(3, links=False, is_secured=True) as cluster, writing(cluster) as written:
        certs = cluster.directory / "certs"

        def run_certs(*words: str) -> None:
            assert main(["certs", "--data", str(cluster.directory), *words]) == 0

        def roll_out(killed: str, *suffixes: str) -> None:
            """Copy files to one node after the other. Meanwhile, `killed` dies and must relink."""
            cluster.kill(killed)
            first, last = (name for name in cluster.ids if name != killed)
            for name in (first, killed, last):
                names = [each if each == "ca.crt" else name + each for each in suffixes]
                cluster.deliver(name, certs, *names)
                if name == killed:  # It links to one node with the new files and to one without.
                    cluster.start(killed)
                    cluster.wait_linked(PATIENT_S)
            for name in cluster.ids:
                on_disk = (cluster.secret(name) / "tls.crt").read_bytes()
                assert cluster.presented(name) == x509.load_pem_x509_certificate(on_disk)
                assert cluster.metric(name, "certificate_reload_failed") == 0
            before = len(written)
            until(lambda: len(written) > before + 5, within_s=PATIENT_S, what="more writes")

        # A renewal.
        run_certs("--renew", "--days", "100")
        roll_out("n1", ".crt")
        assert round(cluster.metric("n2", "certificate_seconds_left") / 86_400) == 100

        # A wrong file is reported, and the node goes on with the previous one.
        good, alarms = cluster.presented("n2"), cluster.metric("n2", "alarms")
        wrong = [(certs / name).read_bytes() for name in ("ca.crt", "n3.crt", "n3.key")]
        mount_secret(cluster.secret("n2"), *wrong)
        assert cluster.presented("n2") == good
        assert cluster.metric("n2", "certificate_reload_failed") == 1
        assert cluster.metric("n2", "alarms") == alarms + 1
        assert "belongs to node n3, not to node n2" in cluster.log("n2")
        cluster.deliver("n2", certs, "n2.crt", "n2.key")

        # A rotation. The client reads the directory in which the command runs, so it is up to date.
        old = shutil.copytree(certs, tmp_path / "old")
        run_certs("--rotate", "start")
        roll_out("n2", "ca.crt")
        run_certs("--rotate", "switch")
        roll_out("n3", ".crt")
        run_certs("--rotate", "finish")
        roll_out("n1", "ca.crt")
        stale = TLS(certs / "ca.crt", old / "admin.crt", old / "admin.key")
        with pytest.raises(kvclient.Unauthenticated, match="does not trust the issuing authority"):
            kvclient.Client(cluster.seeds, tls=stale, timeout=PATIENT_S)
        with pytest.raises(ssl.SSLCertVerificationError), socket.socket() as plain:
            plain.connect(("127.0.0.1", cluster.node("n1").port))
            TLS.of(old).context().wrap_socket(plain, server_hostname="127.0.0.1")

        # A move to an authority made with openssl, which has an intermediate and RSA keys.
        write_file(certs / "ca.crt", (certs / "ca.crt").read_bytes() + own.ca.read_bytes())
        roll_out("n2", "ca.crt")
        for file in (*own.admin(), *(each for name in cluster.ids for each in own.node(name))):
            write_file(certs / file.name, file.read_bytes())
        roll_out("n3", ".crt", ".key")
        write_file(certs / "ca.crt", own.ca.read_bytes())
        roll_out("n1", "ca.crt")
        assert round(cluster.metric("n2", "authority_seconds_left") / 86_400) == 1_825
        (cluster.directory / "ca.key").unlink()
        run_certs()
        with cluster.client(timeout=PATIENT_S) as db:
            db.put("last", b"v", w=3)
        assert "alarm" not in cluster.log("n1") + cluster.log("n3")
