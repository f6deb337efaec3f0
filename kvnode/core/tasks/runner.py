"""Runs a node's tasks: it carries out the steps that they yield, and resumes them with the results.

Events only mark a task as ready. All ready tasks run at the end of the turn, one after another.

Invariants:
- Every `Ask` ends, at its timeout at the latest. Late and duplicate responses are ignored.
- Once a turn has scanned its share of the store, the remaining tasks wait for the next turn.
- A task that needs disk space does not run while the disk is exhausted.
- An exception in a job's task is raised as `JobFailed`, unless the store has caused it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import partial
from heapq import heappop, heappush
from itertools import count
from typing import Any, Generic, TypeVar, assert_never

from kvnode.core.base.batch import StoreError
from kvnode.core.base.local_store import LocalStore
from kvnode.core.base.request_ids import RequestIdAllocator
from kvnode.core.messages.events import Instant, NodeNumber, Outbox, Resume
from kvnode.core.tasks.failures import JobFailed, JobName
from kvnode.core.tasks.request_tags import job_tag
from kvnode.core.tasks.steps import (
    NEVER,
    Ask,
    Fetch,
    Sleep,
    Step,
    Steps,
    Tick,
    Together,
    Until,
    Wait,
)

_DISK_POLL_US = 1_000_000
"""How often the runner checks whether a full disk has space again."""
_IMMEDIATELY = Instant(0)
_NEXT_TURN = 0
"""The id of the event that only starts another turn."""

_Name = TypeVar("_Name", bound=Hashable)


class _Task:
    """A generator, and the step for which it waits."""

    __slots__ = (
        "awaited", "children", "group", "id", "is_over", "is_ready", "on_end", "result", "step",
        "steps",
    )  # fmt: skip

    def __init__(
        self, steps: Steps[Any], group: TaskGroup[Any], on_end: Callable[[Any], object]
    ) -> None:
        self.steps, self.group, self.on_end = steps, group, on_end
        self.step: Step | None = None
        self.id = 0
        """The id of the current step."""
        self.result: Any = None
        self.awaited: set[NodeNumber] = set()
        self.children: dict[int, _Task] = {}
        """The tasks of a `Together` step that have not ended, by their index."""
        self.is_ready = self.is_over = False


class TaskGroup(Generic[_Name]):
    """Some tasks of one job, each under a name. A task leaves the group when it ends.

    Args:
        runner: The node's runner.
        job: The job that fails if a task raises an exception, or None if the tasks serve clients.
        needs_disk_space: Whether the tasks wait while the disk is exhausted. A write batch that
            cannot be stored would block the node, and with it even reads.
    """

    __slots__ = ("_runner", "_tasks", "job", "needs_disk_space")

    def __init__(
        self, runner: Runner, job: JobName | None = None, *, needs_disk_space: bool = False
    ) -> None:
        self._runner, self.job, self.needs_disk_space = runner, job, needs_disk_space
        self._tasks: dict[_Name, _Task] = {}

    def __len__(self) -> int:
        return len(self._tasks)

    def __contains__(self, name: _Name) -> bool:
        return name in self._tasks

    def __iter__(self) -> Iterator[_Name]:
        return iter(self._tasks)

    def start(self, name: _Name, steps: Steps[Any]) -> None:
        """Add a task under a name that is not in use. It begins at the end of this turn."""
        assert name not in self._tasks
        task = self._tasks[name] = _Task(steps, self, lambda _: self._tasks.pop(name))
        self._runner.resume(task, None)

    def cancel(self, is_meant: Callable[[_Name], object] = lambda _: True) -> None:
        """End the tasks whose names are selected, by default all."""
        for name in [*filter(is_meant, self._tasks)]:
            self._runner.cancel(self._tasks.pop(name))

    def wake(self, name: _Name) -> None:
        """End a task's `Sleep` early. Do nothing if the task is in another step, or has ended."""
        if (task := self._tasks.get(name)) is not None and isinstance(task.step, Sleep):
            self._runner.resume(task, None)


class Runner:
    """The tasks of one node, and their timers."""

    __slots__ = (
        "_conditions", "_fetched", "_is_turn_requested", "_local_ids", "_next_turn", "_parked",
        "_ready", "_request_ids", "_timers", "_waiting", "due_at", "store", "tick",
    )  # fmt: skip

    def __init__(self, request_ids: RequestIdAllocator, store: LocalStore) -> None:
        self._request_ids, self.store = request_ids, store
        self._local_ids = count(-1, -1)
        self._waiting: dict[int, _Task] = {}
        """The tasks by the ids of their steps. The id of an `Ask` is that of its requests."""
        self._timers: list[tuple[int, int]] = []
        """A heap of deadlines with the ids of their steps, some of which have ended."""
        self._conditions: dict[_Task, Until] = {}
        self._ready: deque[_Task] = deque()
        self._fetched: deque[_Task] = deque()
        """The ready tasks that must run in this turn, because it has read their records."""
        self._parked: list[_Task] = []
        """The ready tasks that wait for disk space."""
        self._next_turn: list[int] = []
        self._is_turn_requested = False
        self.tick = Tick(Instant(0), 0, Outbox())
        """The current turn. It is set before a task or a service's handler runs."""
        self.due_at = _IMMEDIATELY
        """When `run` must be called next."""

    @property
    def has_new_results(self) -> bool:
        """Whether a task has become ready since `run` returned, and can still run in this turn."""
        return bool(self._ready) and not self.store.is_turn_full

    # ---- events --------------------------------------------------------------------------

    def wake(self, at: Instant = _IMMEDIATELY) -> None:
        """Have the conditions of `Until` steps checked no later than `at`, by default at once."""
        self.due_at = min(self.due_at, at)

    def on_response(self, sender: NodeNumber, response: Any) -> None:
        """Add a node's response to the `Ask` that waits for it, if there is one."""
        task = self._waiting.get(response.id)
        if task is None or task.is_ready or sender not in task.awaited:
            return
        task.awaited.remove(sender)
        task.result[sender] = response
        assert isinstance(task.step, Ask)
        is_enough = task.step.is_enough
        if not task.awaited or (is_enough and _attributed(task, is_enough, task.result)):
            self.resume(task, task.result)

    def on_down(self, peer: NodeNumber) -> None:
        """Stop waiting for a peer, and discard its responses."""
        for task in self._waiting.values():
            if isinstance(task.step, Ask) and peer in task.step.requests:
                task.awaited.discard(peer)
                task.result.pop(peer, None)
                if not task.awaited:
                    self.resume(task, task.result)

    def on_resume(self, event: Resume) -> None:
        """Handle an event that the runner has sent to its own node."""
        self.due_at = _IMMEDIATELY
        if event.id == _NEXT_TURN:
            self._is_turn_requested, sleepers, self._next_turn = False, self._next_turn, []
            for number in sleepers:
                self._end_step(number, None)
        elif (task := self._waiting.get(event.id)) is not None:
            task.is_ready, task.result = True, len(event.keys)
            self._fetched.append(task)

    def resume(self, task: _Task, result: Any) -> None:
        """End a task's step with a result, unless it has ended already."""
        if not task.is_ready:
            task.is_ready, task.result = True, result
            self._ready.append(task)
            self.due_at = _IMMEDIATELY

    def cancel(self, task: _Task) -> None:
        """End a task and its children, without a result."""
        task.is_over = True
        self._forget_step(task)
        for child in task.children.values():
            self.cancel(child)
        if not task.steps.gi_running:  # type: ignore[attr-defined]
            task.steps.close()

    # ---- running -------------------------------------------------------------------------

    def run(self) -> None:
        """Run the tasks that are ready or due in the turn of `tick`."""
        tick, timers = self.tick, self._timers
        if self._parked and tick.has_disk_space:
            self._ready.extend(self._parked)
            self._parked = []
        while timers and timers[0][0] <= tick.now:
            if (task := self._waiting.get(heappop(timers)[1])) is not None:
                self.resume(task, task.result)
        while self._fetched:
            self._advance(self._fetched.popleft())
        while self._has_ready() and not self.store.is_turn_full:
            self._advance(self._ready.popleft())
        if (self._ready or self._next_turn) and not self._is_turn_requested:
            self._is_turn_requested = True
            tick.out.resumes.append(Resume(_NEXT_TURN))
        while timers and timers[0][1] not in self._waiting:
            heappop(timers)
        polls_at = tick.now + _DISK_POLL_US if self._parked else NEVER
        self.due_at = Instant(min(timers[0][0] if timers else NEVER, polls_at))

    def _has_ready(self) -> bool:
        if not self._ready:
            for task, step in self._conditions.items():
                if _attributed(task, step.condition):
                    self.resume(task, None)
        return bool(self._ready)

    def _advance(self, task: _Task) -> None:
        """Give a task the result of its step, and begin its next step."""
        if task.is_over:
            return
        if task.group.needs_disk_space and not self.tick.has_disk_space:
            self._park(task)
            return
        self._forget_step(task)
        task.is_ready = False
        if isinstance(step := task.step, Until):
            task.result = bool(_attributed(task, step.condition))
            if not task.result and self.tick.now < step.deadline:
                self._begin(task, step)  # Another task has changed the condition again.
                return
        elif isinstance(step, Fetch) and not task.result:
            self._begin(task, step)
            return
        try:
            step = _attributed(task, task.steps.send, task.result)
        except StopIteration as stop:
            self._end(task, stop.value)
        else:
            self._begin(task, step)

    def _end(self, task: _Task, result: Any) -> None:
        if not task.is_over:
            task.is_over = True
            task.on_end(result)

    def _park(self, task: _Task) -> None:
        self._conditions.pop(task, None)
        if isinstance(task.step, Fetch):
            task.result = 0  # The records must be read again.
        self._parked.append(task)

    def _begin(self, task: _Task, step: Step) -> None:
        if task.is_over:  # The task has cancelled itself.
            task.steps.close()
            return
        is_ask, job = isinstance(step, Ask), task.group.job
        task.id = number = self._request_ids.next(job_tag(job)) if is_ask else next(self._local_ids)
        task.step, task.result, self._waiting[number] = step, None, task
        now, out = self.tick.now, self.tick.out
        match step:
            case Ask(requests, timeout_us):
                task.awaited, task.result = {*requests}, {}
                for node, request in requests.items():
                    out.send(node, request._replace(id=number), durable=step.durable)
                self._set_timer(now + timeout_us, number)
                if not requests or timeout_us <= 0:
                    self.resume(task, {})
            case Fetch(keys, with_traces, incoming):
                assert keys
                out.resumes.append(Resume(number, keys, with_traces, incoming))
            case Sleep(until) if until <= now:
                self._next_turn.append(number)
            case Sleep(until):
                self._set_timer(until, number)
            case Until(_, deadline):
                self._conditions[task] = step
                if deadline <= now:
                    self.resume(task, None)
                self._set_timer(deadline, number)
            case Wait(begin):
                _attributed(task, begin, partial(self._end_step, number))
            case Together(each):
                self._fork(task, each)
            case _:
                assert_never(step)

    def _fork(self, parent: _Task, each: Sequence[Steps[Any]]) -> None:
        results: list[Any] = [None] * len(each)

        def on_end(index: int, result: Any) -> None:
            results[index] = result
            del parent.children[index]
            if not parent.children:
                self.resume(parent, results)

        for index, steps in enumerate(each):
            parent.children[index] = _Task(steps, parent.group, partial(on_end, index))
            self.resume(parent.children[index], None)
        if not each:
            self.resume(parent, results)

    def _set_timer(self, at: int, number: int) -> None:
        if self.tick.now < at < NEVER:
            heappush(self._timers, (at, number))

    def _end_step(self, number: int, result: Any) -> None:
        if (task := self._waiting.get(number)) is not None:
            self.resume(task, result)

    def _forget_step(self, task: _Task) -> None:
        self._waiting.pop(task.id, None)
        self._conditions.pop(task, None)


def _attributed(task: _Task, code: Callable[..., Any], *arguments: Any) -> Any:
    """Call code of a task, and attribute an exception to the task's job."""
    try:
        return code(*arguments)
    except (StopIteration, StoreError):
        raise
    except Exception as exc:
        if task.group.job is None:
            raise
        raise JobFailed(task.group.job) from exc
