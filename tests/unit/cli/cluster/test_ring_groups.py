"""What `kvnode ring` and `kvnode status` say about groups."""

from __future__ import annotations

from kvnode.cli.cluster.status import Node, placement_notes, show_groups
from kvnode.core.ring.changes import SetNode, SteerTransfers, TransferAction, changed
from kvnode.core.ring.layout_report import default_groups
from kvnode.runtime.topology_codec import encode_topology
from tests.support.core.topologies import born


def test_the_ring_lists_each_group_with_its_partitions(capsys):
    topology = born(12)
    show_groups(topology)
    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    for index, group in enumerate(default_groups(topology, topology.owner_numbers), 1):
        assert [str(index), *(f"n{number}" for number in group), "64"] in lines
    assert lines[-1][:4] == ["12", "of", "the", "66"]


def test_status_names_only_the_nodes_whose_absence_stops_a_quorum():
    topology = born(12)
    first, second, *_ = default_groups(topology, topology.owner_numbers)

    def notes(*down):
        states = {each.id: "down" if each.number in down else "up" for each in topology.members}
        nodes = [Node(id=n, address="", pid=1, state=s, status=None) for n, s in states.items()]
        return placement_notes(encode_topology(topology), nodes)

    assert notes(first[0], second[0]) == []
    assert notes(*first[:2], second[0]) == [
        f"no read quorum: 64 of 256 partitions, without n{first[0]} and n{first[1]}"
    ]


def test_replicas_that_a_cancelled_change_leaves_in_one_rack_are_reported(capsys):
    before = born(6, racks=3)
    first, second = default_groups(before, before.owner_numbers)
    racks = {member.number: member.rack for member in before.members}
    other = next(number for number in second if racks[number] != racks[first[0]])
    swap = [
        SetNode(f"n{first[0]}", None, racks[other]),
        SetNode(f"n{other}", None, racks[first[0]]),
    ]
    moving = changed(before, swap, b"")
    assert placement_notes(encode_topology(moving), []) == []
    cancelled = changed(moving, [SteerTransfers(TransferAction.CANCEL)], b"")
    (note,) = placement_notes(encode_topology(cancelled), [])
    assert "256 of 256 partitions use fewer racks" in note
    show_groups(cancelled)
    assert note in capsys.readouterr().out
