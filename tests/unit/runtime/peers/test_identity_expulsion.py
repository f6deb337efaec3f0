"""A node knows which peers run in memory, and gives up its data when it has been expelled."""

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.ring.changes import changed
from kvnode.core.ring.membership import Expel
from kvnode.runtime.peers.handshakes import new_hello
from kvnode.runtime.peers.membership import RestartRequired
from kvnode.runtime.peers.topology_installer import TOPOLOGY
from kvnode.runtime.settings.toml import ServeError
from kvnode.runtime.topology_codec import encode_topology
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.support.fakes.pump import FakePump
from tests.support.members import start_member
from tests.unit.core.builders import topology
from tests.unit.runtime.builders import node
from tests.unit.runtime.peers.builders import frame, start

WITHOUT_N1 = changed(topology(), [Expel(1, 0)], b"expulsion")


def test_only_a_peers_newest_process_decides_whether_it_runs_in_memory():
    def after_a_restart():
        engine.flush()
        return start(engine, 12).node.background.expeller.in_memory

    engine = FaultyEngine()
    in_memory = new_hello(node="n2", incarnation=22, start_number=1, in_memory=True)
    start(engine).handshaker.on_hello(in_memory)
    assert after_a_restart() == {2}
    local = start(engine, 13)
    local.handshaker.on_hello(new_hello(node="n2", incarnation=23, start_number=2))
    local.handshaker.on_hello(in_memory)
    assert local.node.background.expeller.in_memory == after_a_restart() == set()


@pytest.mark.parametrize(("memory", "error"), [(1 << 30, RestartRequired), (0, ServeError)])
def test_expelled_node_restarts_in_memory_and_stops_on_disk(memory, error):
    engine, pump = FaultyEngine(), FakePump()
    local = start_member(node(memory_store_bytes=memory), engine, 11, pump=pump)
    local.installer.install(encode_topology(WITHOUT_N1))
    assert [*map(type, pump.failures)] == [error]
    assert not local.topology.expelled
    engine.crash()
    # A node on disk that started with this topology would be readmitted with its data.
    assert (TOPOLOGY in engine.spaces.families[Family.META]) == bool(memory)


def test_expelled_node_rejects_clients_and_peers():
    local = start_member(node(WITHOUT_N1), FaultyEngine(), 11)
    assert local.installer.why_isolated
    assert local.headers.refuses(frame(WITHOUT_N1.epoch))
