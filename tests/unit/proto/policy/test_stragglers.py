"""A node is avoided only while it is late far more often than the others."""

from __future__ import annotations

from kvproto.policy.stragglers import CONCLUSIVE, Stragglers

NODES = "abc"


def periods_of_avoidance(late_every_s, seconds, nodes=NODES):
    """Return the (node, seconds) of each avoidance, if each node is late at its own interval."""
    stragglers, periods = Stragglers(), []
    for tick in range(1, 100 * seconds):
        now = tick / 100
        stragglers.expire(now)
        for node, every_s in late_every_s.items():
            if tick % round(100 * every_s) == 0 and node not in stragglers.avoided:
                stragglers.on_late(node, nodes, now)
                if node in stragglers.avoided:
                    periods.append((node, round(stragglers.avoided[node] - now)))
    return periods


def test_node_that_stays_late_is_tried_less_and_less_often():
    assert periods_of_avoidance({"a": 0.1, "b": 10}, 70) == [("a", s) for s in (2, 8, 32, 32)]


def test_node_that_is_rarely_late_is_not_avoided():
    assert periods_of_avoidance({"a": 5}, 60) == []


def test_no_node_is_avoided_if_all_are_late_about_as_often():
    assert periods_of_avoidance({"a": 0.1, "b": 0.2, "c": 0.2}, 60) == []


def test_only_node_is_never_avoided():
    assert periods_of_avoidance({"a": 0.1}, 10, nodes="a") == []


def test_at_most_a_third_of_the_nodes_are_avoided():
    stragglers = Stragglers()
    for node in range(4):
        stragglers.on_late(node, range(9), 0.0, CONCLUSIVE)
    assert [*stragglers.avoided] == [0, 1, 2]


def test_relapse_is_detected_although_the_other_nodes_were_late_through_the_straggler():
    stragglers = Stragglers()
    for node in NODES:
        stragglers.on_late(node, NODES, 0.0, CONCLUSIVE)
    stragglers.expire(2.0)
    stragglers.on_late("a", NODES, 2.0)
    assert [*stragglers.avoided] == ["a"]


def test_much_later_node_takes_the_place_of_one_that_was_avoided_by_mistake():
    stragglers = Stragglers()
    stragglers.on_late("b", NODES, 0.0, CONCLUSIVE)
    for tick in range(30):
        stragglers.on_late("a", NODES, tick / 100)
    assert [*stragglers.avoided] == ["a"]


def test_node_that_has_recovered_starts_again_with_a_short_avoidance():
    stragglers = Stragglers()
    for now, expected_s in ((0.0, 2), (2.0, 8), (100.0, 2)):
        stragglers.expire(now)
        stragglers.on_late("a", NODES, now, CONCLUSIVE)
        assert stragglers.avoided == {"a": now + expected_s}
