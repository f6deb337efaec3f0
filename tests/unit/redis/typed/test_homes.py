"""Which replica runs a procedure, and what its caller learns when a home fails."""

from types import SimpleNamespace

import pytest

from kvnode.core.base.moment import Moment
from kvnode.core.messages.events import ErrorCode
from kvnode.core.ring.topology import Topology
from kvnode.core.settings import Limits
from kvnode.redis.protocol.replies import CommandError, WrongType
from kvnode.redis.state.session import Load, Whole, node_session
from kvnode.redis.typed import homes
from kvnode.redis.typed.homes import call_home, home_procedure, replicas_of, serve
from tests.support.core.topologies import born, born_in_regions


def finish(steps):
    with pytest.raises(StopIteration) as done:
        next(steps)
    return done.value.value


class Cluster:
    """Five hosts without stores. `fates` says what happens to the calls to a node."""

    def __init__(self, ring: Topology):
        self.runs, self.bugs, self.fates, self.unhealthy = [], [], {}, set()
        self.slow, self.scarce = set(), set()
        self.idle, self.pings = set(), []
        """The nodes that have not just responded, and those that were pinged."""
        self.reply = b"done"
        self.hosts = {member.number: self._host(ring, member.number) for member in ring.members}
        self.replicas = replicas_of(ring, "default", b"k")
        self.outsider = min(self.hosts, key=self.replicas.__contains__)

    def _host(self, ring, number):
        coordinator = SimpleNamespace(
            can_coordinate=lambda n: n not in self.unhealthy,
            is_healthy=lambda n: n not in self.unhealthy,
            reachable=(),
            slow_peers=self.slow,
        )
        own_copy = SimpleNamespace(invalidate=lambda _: None, is_equal=lambda *_: False)
        node = SimpleNamespace(
            number=number, topology=ring, coordinator=coordinator,
            replica=SimpleNamespace(space=SimpleNamespace(is_scarce=self.scarce.__contains__)),
            latches=SimpleNamespace(own_copy=own_copy),
        )  # fmt: skip
        return SimpleNamespace(
            node=node, cluster=self, neighbours=self, limits=Limits(), served_calls=Load(),
            why_closed=str, why_unable=str, spawn=finish,
            on_bug=lambda name, _: self.bugs.append(name),
        )  # fmt: skip

    def has_just_responded(self, node):
        return node not in self.idle

    def call(self, node, request, _timeout_s, *, is_optional=False):
        yield from ()
        if is_optional:
            self.pings.append(node)
            if self.fates.get(node) == "pauses":
                return b""
        if self.fates.get(node) == "unsent":
            return None
        responses = []
        serve(self.hosts[node], request, responses.append, bool)
        return b"" if self.fates.get(node) == "dies" else responses[0]

    def run(self, procedure, at=None):
        session = node_session(self.hosts[self.outsider if at is None else at], "default")
        return finish(call_home(session, b"k", procedure, [b"", b"argument"]))

    def error(self, procedure):
        with pytest.raises(CommandError) as raised:
            self.run(procedure)
        return raised.value


@home_procedure
def example_once(session, key, arguments):
    yield from ()
    assert (key, arguments) == (b"k", [b"", b"argument"])
    cluster = session.host.cluster
    cluster.runs.append(session.host.node.number)
    if isinstance(cluster.reply, Exception):
        raise cluster.reply
    return cluster.reply


@home_procedure(repeatable=True)
def example_repeatable(session, key, arguments):
    return example_once(session, key, arguments)


@home_procedure(reads=True)
def example_read(session, key, arguments):
    return example_once(session, key, arguments)


@home_procedure
def example_must_finish(session, key, arguments):
    yield from ()
    return int(session.whole.must_finish)


@pytest.fixture
def cluster():
    return Cluster(born(5))


def test_every_node_chooses_the_first_healthy_replica(cluster):
    for number in cluster.hosts:
        cluster.run(example_once, number)
    cluster.unhealthy.add(cluster.replicas[0])
    cluster.run(example_once)
    assert cluster.runs == [cluster.replicas[0]] * 5 + [cluster.replicas[1]]


def test_a_home_is_pinged_only_if_it_has_not_just_responded(cluster):
    first = cluster.replicas[0]
    cluster.run(example_once)
    cluster.idle.add(first)
    cluster.run(example_once, first)
    assert not cluster.pings
    cluster.run(example_once)
    assert (cluster.pings, cluster.runs) == ([first], [first] * 3)


def test_a_release_that_declines_the_ping_remains_the_home(cluster, monkeypatch):
    monkeypatch.delitem(homes.PROCEDURES, "ping")
    cluster.idle.add(first := cluster.replicas[0])
    cluster.run(example_once)
    assert (cluster.pings, cluster.runs) == ([first], [first])


def test_a_home_that_misses_the_ping_gets_the_call_only_if_no_other_takes_it(cluster):
    first, second, third = cluster.replicas
    cluster.idle.add(first)
    cluster.fates[first] = "pauses"
    cluster.run(example_once)
    cluster.fates |= {second: "unsent", third: "unsent"}
    cluster.run(example_once)
    assert cluster.runs == [second, first]


@pytest.mark.parametrize(("code", "is_repeated"), [("TRYAGAIN", True), ("UNCERTAIN", False)])
def test_a_call_returns_to_a_home_that_missed_the_ping_only_if_it_had_no_effect(
    cluster, code, is_repeated
):
    first, second, _ = cluster.replicas
    cluster.idle.add(first)
    cluster.fates[first], cluster.reply = "pauses", CommandError("failed", code)
    assert cluster.error(example_once).code == code
    assert cluster.runs == ([second, first] if is_repeated else [second])


@pytest.mark.parametrize("ailment", ["slow", "scarce"])
def test_a_slow_or_full_replica_is_the_home_only_if_no_other_is_healthy(cluster, ailment):
    first, second, third = cluster.replicas
    getattr(cluster, ailment).add(first)
    cluster.run(example_once)
    cluster.unhealthy |= {second, third}
    cluster.run(example_once)
    assert cluster.runs == [second, first]


@pytest.mark.parametrize(
    "reply", [None, b"", 0, -(1 << 70), [], [b"", b"a"], [[], None, [b"a", 1], [[b""]]]]
)
def test_a_reply_reaches_another_node_unchanged(cluster, reply):
    cluster.reply = reply
    assert cluster.run(example_once) == reply


def test_a_command_that_has_written_at_a_home_must_finish_at_the_next_one(cluster):
    session = node_session(cluster.hosts[cluster.outsider], "default")
    session.whole = Whole(Moment(is_admitted=True))
    finish(call_home(session, b"k", example_read, [b"", b"argument"]))
    assert [finish(call_home(session, b"k", example_must_finish, [])) for _ in range(2)] == [0, 1]


def test_an_error_reaches_another_node_unchanged(cluster):
    cluster.reply = WrongType()
    assert type(cluster.error(example_once)) is WrongType
    cluster.reply = CommandError("too slow", "TRYAGAIN", ErrorCode.TIMEOUT)
    error = cluster.error(example_repeatable)
    assert (str(error), error.cause) == ("TRYAGAIN too slow", ErrorCode.TIMEOUT)
    assert len(cluster.runs) == 2


def test_a_bug_in_a_procedure_is_reported_at_the_home_and_uncertain_for_the_caller(cluster):
    cluster.reply = KeyError()
    assert cluster.error(example_once).code == "UNCERTAIN"
    assert cluster.bugs == ["example_once"]
    assert cluster.hosts[cluster.replicas[0]].served_calls == Load()


def test_a_home_that_is_unreachable_or_declines_is_skipped(cluster):
    first, second, third = cluster.replicas
    cluster.fates[first] = "unsent"
    cluster.hosts[second].why_unable = lambda: "this node is stopping"
    assert cluster.run(example_once) == b"done"
    cluster.hosts[third].served_calls.count = homes.SERVED_CALLS_MAX
    assert cluster.error(example_once).code == "TRYAGAIN"
    assert cluster.runs == [third]


def test_a_home_that_reaches_too_few_replicas_passes_the_call_to_the_next(cluster):
    cluster.reply = CommandError("n1 and n3 are down", "NOREPLICAS")
    assert cluster.error(example_once).code == "NOREPLICAS"
    assert tuple(cluster.runs) == cluster.replicas


def test_only_a_repeatable_procedure_runs_again_after_its_home_has_died(cluster):
    first, second, _ = cluster.replicas
    cluster.fates[first] = "dies"
    assert cluster.error(example_once).code == "UNCERTAIN"
    assert cluster.run(example_repeatable) == b"done"
    assert cluster.runs == [first, first, second]


def test_a_failure_after_an_unanswered_run_is_uncertain_unless_the_procedure_reads(cluster):
    cluster.fates = dict.fromkeys(cluster.replicas, "dies")
    assert cluster.error(example_repeatable).code == "UNCERTAIN"
    assert cluster.error(example_read).code == "TRYAGAIN"
    del cluster.fates[cluster.replicas[1]]
    cluster.reply = CommandError("no space", "OOM")
    assert cluster.error(example_repeatable).code == "UNCERTAIN"
    assert cluster.error(example_read).code == "OOM"


def test_nothing_runs_without_a_replica(cluster):
    cluster.unhealthy.update(cluster.replicas)
    assert cluster.error(example_once).code == "NOREPLICAS"
    assert cluster.runs == []


@pytest.mark.parametrize(
    "changes", [{"generation": 9}, {"keyspace": "nope"}, {"procedure": "nope"}, None]
)
def test_a_node_declines_a_call_that_is_outdated_unknown_or_malformed(cluster, changes):
    fields = {"procedure": "example_once", "keyspace": "default", "key": b"k"}
    request = homes.HomeRequest(**fields | changes).SerializeToString() if changes else b"\xff"
    response = finish(cluster.call(cluster.replicas[0], request, 1))
    assert homes.HomeResponse.FromString(response).declined
    assert cluster.runs == []


def test_a_node_that_is_not_a_replica_declines_instead_of_forwarding(cluster):
    request = homes.HomeRequest(procedure="example_once", keyspace="default", key=b"k")
    response = finish(cluster.call(cluster.outsider, request.SerializeToString(), 1))
    assert "no longer a replica" in homes.HomeResponse.FromString(response).message
    assert cluster.runs == []


def test_the_home_leaves_a_region_that_has_lost_its_majority():
    cluster = Cluster(born_in_regions(eu=3, us=3))
    for failed in cluster.replicas[:2]:
        cluster.unhealthy.add(failed)
        cluster.run(example_once)
    assert cluster.runs == [cluster.replicas[1], cluster.replicas[3]]
