"""Nodes move when cluster.toml is edited, and misdirected connections change nothing."""

from __future__ import annotations

import shutil
import subprocess
import time
from contextlib import ExitStack, suppress

import pytest

import kvclient
from kvnode.cli import admin_rpc
from kvnode.cli.errors import CommandError
from kvnode.lifecycle import cluster_key
from kvproto.transport.tls import TLS
from tests.support.processes.nodes import KVNODE, environment, finished, free_base, until
from tests.support.processes.proxy import Proxy

pytestmark = pytest.mark.slow

DATA = {f"key{number}": b"%d" % number for number in range(100)}
IDS = ("n1", "n2", "n3")
both_transports = pytest.mark.parametrize(
    "site", ["plaintext", pytest.param("tls", marks=pytest.mark.long)], indirect=True
)


def new_address():
    return f"127.0.0.1:{free_base(1)}"


class Site:
    """Three nodes, each of which starts with its own cluster.toml."""

    def __init__(self, home, stack, *, is_secured):
        self.home, self.stack, self.tls = home, stack, None
        self.addresses = {node: new_address() for node in IDS}
        self.processes = {}
        cluster_key.create(home)
        if is_secured:
            self.write("cluster", self.addresses)
            subprocess.run([*KVNODE, "certs", "--data", home], check=True, env=environment())
            self.tls = TLS.of(home / "certs")

    def write(self, name, addresses):
        text = "[cluster]\npartitions = 16\n" + ('certs = "certs"\n' if self.tls else "")
        for node, address in addresses.items():
            text += f'[[node]]\nid = "{node}"\naddress = "{address}"\n'
        (self.home / f"{name}.toml").write_text(text)
        return self.home / f"{name}.toml"

    def serve(self, node, *flags, folder=None, **edits):
        folder = folder or node
        file = self.write(folder, self.addresses | edits)
        words = ["serve", "--node", node, "--config", file, "--data", self.home / folder, *flags]
        process = subprocess.Popen(
            [*KVNODE, *map(str, words)], stdin=subprocess.DEVNULL, env=environment()
        )
        self.processes[folder] = self.stack.enter_context(finished(process))
        return process

    def start_behind_proxies(self, **how):
        proxies = {x: self.stack.enter_context(Proxy(self.addresses[x], **how)) for x in IDS}
        for node, proxy in proxies.items():
            proxy.target = new_address()
            self.serve(node, "--listen", proxy.target)
        return proxies

    def start(self, *nodes):
        for node in nodes:
            self.serve(node)
        self.wait()

    def kill(self, *folders):
        for folder in folders:
            process = self.processes.pop(folder)
            process.kill()
            process.wait()

    def log(self, folder):
        file = self.home / folder / "node.log"
        return file.read_text() if file.exists() else ""

    def wait(self, **listed):
        """Wait until the running nodes are linked, and list each other's addresses."""
        running = {node: self.addresses[node] for node in IDS if node in self.processes}

        def agrees(address):
            with suppress(CommandError):
                status = admin_rpc.statuses([address], tls=self.tls)[address]
                known = admin_rpc.topology([address], tls=self.tls)
                return (
                    known
                    and not isinstance(status, str)
                    and sum(peer.state == "up" for peer in status.peers) == len(running) - 1
                    and (running | listed).items() <= {(x.id, x.address) for x in known.members}
                )
            return False

        until(lambda: all(map(agrees, running.values())), within_s=30, what="linking")

    def client(self):
        return kvclient.Client(self.addresses["n1"], tls=self.tls, timeout=30)

    def fill(self, *, changes_topology=True):
        self.start(*(node for node in IDS if node not in self.processes))
        with self.client() as db:
            if changes_topology:
                db.create_keyspace("carts")
            db.put_many(DATA, w=3)

    def check(self, *wiped):
        """Assert that all data is there, and that no healthy node has doubted its store."""
        with self.client() as db:
            assert db.get_many(DATA) == [*DATA.values()]
            db.put_many(DATA, w=len(self.processes.keys() & IDS))
        assert not [x for x in IDS if x not in wiped and "store_is_older" in self.log(x)]


@pytest.fixture
def site(request, tmp_path):
    with ExitStack() as stack:
        yield Site(tmp_path, stack, is_secured=getattr(request, "param", "") == "tls")


@both_transports
def test_a_cluster_restarts_on_new_addresses_and_then_on_traded_ones(site):
    site.fill()
    one, two, three = (new_address() for _ in IDS)
    for addresses in ((one, two, three), (two, three, one)):
        site.kill(*IDS)
        site.addresses = dict(zip(IDS, addresses, strict=True))
        site.start(*IDS)
        site.check()
    assert "cannot reach itself" not in site.log("n1")


@pytest.mark.long
@both_transports
def test_a_majority_moves_and_the_last_node_follows_with_an_empty_disk(site):
    site.fill()
    site.kill(*IDS)
    site.addresses = {"n1": site.addresses["n2"], "n2": new_address(), "n3": new_address()}
    site.start("n1", "n2")
    site.check()
    shutil.rmtree(site.home / "n3")
    site.start("n3")
    site.check("n3")


@pytest.mark.long
@both_transports
@pytest.mark.parametrize("changes_topology", [False, True])
def test_nodes_move_one_at_a_time_with_only_their_own_address_edited(site, changes_topology):
    site.fill(changes_topology=changes_topology)
    before = dict(site.addresses)
    for node in IDS:
        site.kill(node)
        site.addresses[node] = new_address()
        site.serve(node, **before | {node: site.addresses[node]})
        site.wait()
        site.check()


@both_transports
def test_a_node_that_dials_crossed_addresses_harms_no_peer(site):
    site.fill()
    site.kill("n3")
    before = len(site.log("n3"))
    site.serve("n3", "--peer", f"n1={site.addresses['n2']}", "--peer", f"n2={site.addresses['n1']}")
    until(lambda: all(f"link_lost peer={x}" in site.log("n3")[before:] for x in ("n1", "n2")))
    site.kill("n3")
    site.check()


@both_transports
def test_a_copy_at_another_address_does_not_displace_a_node_that_is_down(site):
    site.fill()
    site.kill("n3")
    shutil.copytree(site.home / "n3", site.home / "copy")
    copy = site.serve("n3", "--listen", new_address(), folder="copy")
    until(lambda: site.log("copy").count("may be a copy") >= 2)
    site.start("n3")
    assert copy.wait(30) == 1
    # An address of its own does not help the copy while the original runs.
    assert site.serve("n3", folder="copy", n3=new_address()).wait(30) == 1
    site.wait()
    site.check()


@pytest.mark.long
@both_transports
@pytest.mark.parametrize("disk", ["kept", "replaced", "on another machine"])
def test_a_node_rejoins_after_its_address_has_led_to_another_node(site, disk):
    proxies = site.start_behind_proxies()
    site.fill()
    site.kill("n3")
    proxies["n3"].target = proxies["n2"].target
    if disk == "replaced":
        shutil.rmtree(site.home / "n3")
    elif disk == "on another machine":
        (site.home / "n3").symlink_to((site.home / "n3").rename(site.home / "moved"))
    before = len(site.log("n3"))
    site.serve("n3", "--listen", address := new_address())
    until(lambda: any(x in site.log("n3")[before:] for x in ("peer_up", "peer_refused")))
    until(lambda: all("expected node 'n3'" in site.log(x) or site.tls for x in ("n1", "n2")))
    proxies["n3"].target = address
    site.wait()
    site.check(*["n3"] * (disk == "replaced"))


@pytest.mark.long
def test_an_unchanged_file_does_not_undo_an_address_that_a_command_has_set(site):
    site.fill()
    with Proxy(public := new_address()) as proxy:
        proxy.target = site.addresses["n3"]
        words = ["set", "n3", "--address", public, "--yes", "--seeds", site.addresses["n1"]]
        subprocess.run([*KVNODE, *words], check=True, env=environment())
        for wiped in ((), ("n3",)):
            site.kill("n3")
            for node in wiped:
                shutil.rmtree(site.home / node)
            site.serve("n3")
            site.wait(n3=public)
            site.check(*wiped)
            assert "address_changed" not in site.log("n3")


@pytest.mark.long
def test_the_first_move_lists_the_nodes_that_have_yet_to_move_where_they_are(site):
    site.fill(changes_topology=False)
    planned = {node: new_address() for node in IDS}
    for node in IDS:
        site.kill(node)
        site.addresses[node] = planned[node]
        site.serve(node, **planned)
        site.wait()
    site.check()


@pytest.mark.long
@both_transports
def test_a_proxy_finds_no_idle_stream_between_nodes(site):
    proxies = site.start_behind_proxies(idle_s=7)
    site.wait()
    time.sleep(8)
    assert [proxy.timeouts for proxy in proxies.values()] == [0, 0, 0]
