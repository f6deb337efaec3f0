"""The runner carries out each kind of step, and resumes its task exactly once."""

from __future__ import annotations

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.base.local_store import TURN_PAIRS
from kvnode.core.messages.background import RootsRequest, RootsResponse
from kvnode.core.messages.events import Resume
from kvnode.core.tasks.failures import JobFailed, JobName
from kvnode.core.tasks.request_tags import job_of_request
from kvnode.core.tasks.steps import Ask, Fetch, Sleep, Together, Until, Wait, for_each_record
from kvnode.core.tasks.window import Window
from kvnode.storage.port import StorageDamaged
from tests.support.core.services import TaskRig
from tests.unit.core.builders import NOW, SECOND_US

REQUEST = RootsRequest(0, ())


def step(one):
    return (yield one)


def asking(rig, *nodes, **options):
    """Start a task that asks these nodes, and return the response that they would send."""
    rig.start(step(Ask(dict.fromkeys(nodes, REQUEST), SECOND_US, **options)))
    return RootsResponse(rig.sent[-1][1].id, ())


def test_an_ask_ends_when_all_nodes_have_responded():
    rig = TaskRig(JobName.HANDOFF)
    response = asking(rig, 2, 3)
    assert job_of_request(response.id) is JobName.HANDOFF
    for sender in (2, 2, 4):
        rig.respond(sender, response)
    assert rig.results == {}
    rig.respond(3, response)
    assert rig.results == {None: {2: response, 3: response}}


def test_an_ask_ends_at_its_timeout_and_a_late_response_reaches_no_other_ask():
    rig = TaskRig()
    first = asking(rig, 2, 3)
    rig.respond(2, first)
    rig.advance(SECOND_US - 1)
    assert rig.results == {}
    rig.advance(1)
    assert rig.results.pop(None) == {2: first}
    asking(rig, 3)
    rig.respond(3, first)
    assert rig.results == {}


def test_an_ask_ends_early_once_the_responses_suffice():
    rig = TaskRig()
    response = asking(rig, 2, 3, 4, is_enough=lambda responses: len(responses) == 2)
    for sender in (4, 2, 3):
        rig.runner.on_response(sender, response)
    rig.run()
    assert rig.results == {None: {4: response, 2: response}}


def test_an_ask_discards_the_response_of_a_node_that_has_gone_down():
    rig = TaskRig()
    response = asking(rig, 2, 3)
    rig.respond(2, response)
    for peer in (2, 3):
        rig.runner.on_down(peer)
    rig.run()
    assert rig.results == {None: {}}


@pytest.mark.parametrize("durable", [False, True])
def test_durable_requests_wait_for_the_sync(durable):
    rig = TaskRig()
    rig.add(step(Ask({2: REQUEST}, SECOND_US, durable=durable)))
    out = rig.turn()
    assert ([*out.held_peers], [*out.peers]) == (([2], []) if durable else ([], [2]))


@pytest.mark.parametrize("one", [Ask({}, SECOND_US), Ask({2: REQUEST}, 0), Together([])])
def test_a_step_with_nothing_to_wait_for_ends_at_once(one):
    rig = TaskRig()
    rig.start(step(one))
    assert len(rig.results[None]) == 0


def test_records_are_handled_only_in_turns_that_have_read_them():
    rig, handled = TaskRig(), []
    keys = {"a": b"1", "b": b"2", "c": b"3"}
    rig.add(for_each_record(keys, lambda name, _: handled.append(name)))
    (first,) = rig.turn().resumes
    (rest,) = rig.turn(Resume(first.id, first.keys[:1])).resumes
    assert (handled, list(rest.keys)) == (["a"], [b"2", b"3"])
    rig.turn(rest)
    assert (handled, len(rig.group)) == (["a", "b", "c"], 0)


def test_a_sleep_ends_at_its_time_or_when_it_is_woken():
    rig = TaskRig()
    for name in ("patient", "woken"):
        rig.start(step(Sleep(NOW + 700)), name)
    rig.group.wake("woken")
    rig.advance(699)
    assert [*rig.results] == ["woken"]
    rig.advance(1)
    assert [*rig.results] == ["woken", "patient"]


def test_a_sleep_whose_time_has_passed_ends_in_the_next_turn():
    rig = TaskRig()
    rig.add(step(Sleep()))
    events = rig.turn().resumes
    assert rig.results == {}
    rig.turn(*events)
    assert rig.results == {None: None}


def test_waking_does_not_end_an_ask():
    rig = TaskRig()
    asking(rig, 2)
    rig.group.wake(None)
    rig.run()
    assert rig.results == {}


def test_until_reports_whether_its_condition_held_before_the_deadline():
    rig, flags = TaskRig(), set()
    for name in ("set", "unset"):
        rig.start(step(Until(lambda name=name: name in flags, NOW + 700)), name)
    flags.add("set")
    rig.runner.wake()
    rig.advance(699)
    assert rig.results == {"set": True}
    rig.advance(1)
    assert rig.results == {"set": True, "unset": False}


def test_until_goes_on_waiting_if_another_task_has_taken_what_it_waits_for():
    rig, items = TaskRig(), []

    def take():
        yield Until(lambda: items)
        return items.pop()

    for name in "ab":
        rig.start(take(), name)
    items.append(1)
    rig.run()
    assert rig.results == {"a": 1}


def test_wait_results_in_the_first_call_of_its_function():
    rig, functions = TaskRig(), []

    def twice():
        return (yield Wait(functions.append)), (yield Wait(functions.append))

    rig.start(twice())
    for index, value in ((0, "first"), (0, "late"), (1, "second")):
        functions[index](value)
        rig.run()
    assert rig.results == {None: ("first", "second")}


def sleeping(microseconds, log):
    try:
        yield Sleep(NOW + microseconds)
        return microseconds
    finally:
        log.append(microseconds)


def test_together_returns_the_results_in_the_order_of_its_generators():
    rig, ended = TaskRig(), []
    rig.start(step(Together([sleeping(20, ended), sleeping(10, ended)])))
    rig.advance(20)
    assert (ended, rig.results) == ([10, 20], {None: [20, 10]})


def test_cancelling_ends_a_task_with_its_children_and_their_timers():
    rig, ended = TaskRig(), []
    rig.start(step(Together([sleeping(20, ended), sleeping(10, ended)])))
    rig.group.cancel()
    rig.run()
    assert (sorted(ended), rig.results, len(rig.group)) == ([10, 20], {}, 0)
    assert rig.runner.due_at > NOW + SECOND_US


def test_a_task_can_cancel_itself():
    rig = TaskRig()

    def quitting():
        rig.group.cancel()
        yield Ask({2: REQUEST}, SECOND_US)

    rig.start(quitting())
    assert (rig.sent, rig.results, len(rig.group)) == ([], {}, 0)


def test_tasks_wait_for_the_next_turn_once_a_turn_has_scanned_enough():
    rig, turns = TaskRig(), []
    rig.spaces.apply([(Family.RECORDS, b"%05d" % number, b"") for number in range(TURN_PAIRS // 2)])

    def scanning():
        rig.runner.store.scan(Family.RECORDS, b"", None, TURN_PAIRS)
        turns.append(rig.turns)
        yield from ()

    rig.start(step(Together([scanning() for _ in range(5)])))
    assert turns == [1, 1, 2, 2, 3]


def test_a_task_that_needs_disk_space_waits_and_then_reads_its_records_again():
    rig = TaskRig()
    rig.group.needs_disk_space = True
    rig.add(step(Fetch([b"key"])))
    events = rig.turn().resumes
    rig.flags["has_disk_space"] = False
    rig.turn(*events)
    assert (rig.results, rig.runner.due_at) == ({}, NOW + SECOND_US)
    rig.flags.clear()
    (again,) = rig.turn().resumes
    assert (rig.results, list(again.keys)) == ({}, [b"key"])
    rig.turn(again)
    assert rig.results == {None: 1}


def failing(*_):
    raise ZeroDivisionError


@pytest.mark.parametrize(
    "one", [Until(failing), Wait(failing), Ask({2: REQUEST}, SECOND_US, failing), Sleep()]
)
def test_an_exception_in_any_code_of_a_task_is_attributed_to_its_job(one):
    rig = TaskRig(JobName.REAPING)

    def buggy():
        yield one
        failing()

    with pytest.raises(JobFailed) as failed:
        rig.start(step(Together([buggy()])))
        rig.respond(2, RootsResponse(rig.sent[-1][1].id, ()))
    assert failed.value.job is JobName.REAPING
    assert isinstance(failed.value.__cause__, ZeroDivisionError)


def test_a_failure_of_the_store_is_not_blamed_on_the_job_that_scans():
    rig = TaskRig(JobName.REAPING)
    rig.spaces.apply([(Family.RECORDS, b"key", b"")])
    rig.spaces.unreadable[Family.RECORDS, b"key"] = "bad block"
    with pytest.raises(StorageDamaged):
        rig.start(step(Until(lambda: rig.runner.store.scan(Family.RECORDS, b"", None, 1))))


def test_a_window_admits_tasks_in_their_order_and_cancelled_ones_free_their_places():
    rig, window, gates = TaskRig(), Window(lambda: 2), {}
    for name in "abcde":
        opened = Wait(lambda function, name=name: gates.setdefault(name, function))
        rig.start(window.run(step(opened)), name)
    assert ([*gates], window.admitted, window.waiting) == (["a", "b"], 2, 3)
    rig.group.cancel(lambda name: name in "ac")
    gates["b"](None)
    rig.run()
    assert ([*gates], window.admitted, window.waiting) == (["a", "b", "d", "e"], 2, 0)
