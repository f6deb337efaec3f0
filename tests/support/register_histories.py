"""Generates histories of conditional operations on one key, and checks them by brute force.

Nothing here uses the kit's linearizability checker, so that the two can be compared.
"""

from kvclient.errors import Unavailable, Uncertain
from kvclient.testing.history import Recorder

REGISTER = ("put_if",) * 4 + ("delete_if", "get_latest", "get_latest")
SEQUENCE = ("next_number",) * 3 + ("get_latest",)
PLAIN = ("put", "put", "get", "get", "delete")


def _holds(op, value, version):
    if op.f == "next_number":
        return value is None or value.isdigit()
    return {
        None: True,
        "absent": value is None,
        "present": value is not None,
        "version": value is not None and version == op.expected,
        "equals": value is not None and value == op.expected,
    }[op.condition]


def _written(op, value):
    return str(int(value or 0) + 1) if op.f == "next_number" else op.value


class _Register:
    """A correct register, on which a random scheduler starts, applies and ends operations."""

    def __init__(self, rng, kinds, values):
        self.rng, self.kinds, self.values = rng, kinds, values
        self.recorder = Recorder(now=iter(range(1 << 40)).__next__)
        self.value, self.version = None, 0
        self.seen = ("none", 1)

    def start(self, worker):
        f = self.rng.choice(self.kinds)
        value = condition = None
        if f in ("put", "put_if"):
            unique = f"v{len(self.recorder.history.ops)}"
            value = self.rng.choice(self.values) if self.values else unique
        if f in ("put_if", "delete_if"):
            condition = self.rng.choice(
                ["present", "version", "equals", "absent"][: 3 + bool(value)]
            )
        expected = {"equals": self.seen[0], "version": self.seen[1]}.get(condition)
        return self.recorder.invoke(
            worker, f, "k", value=value, condition=condition, expected=expected
        )

    def apply(self, op):
        holds = _holds(op, self.value, self.version)
        if op.is_write and holds:
            self.value = _written(op, self.value)
            self.version += self.rng.randint(1, 2)
            return True, self.value, self.version
        return holds, self.value, 0 if self.value is None else self.version

    def end(self, op, holds, value, version):
        if not holds:
            self.recorder.condition_failed(op, version, value if self.rng.random() < 0.8 else None)
        else:
            has_value = value is not None and op.f in ("get", "get_latest", "next_number")
            has_version = op.is_conditional and op.f != "next_number"
            self.recorder.ok(op, [value] * has_value, version=version if has_version else None)
        if value is not None:
            self.seen = (value, version)


def valid_history(rng, count, *, workers, kinds=REGISTER, failures=0.0, values=()):
    """Return `count` linearizable operations. `failures` is the share that gets no answer.

    An uncertain write takes effect in time, late or never. Puts choose from `values`, if there are
    any, and otherwise write unique values.
    """
    register = _Register(rng, kinds, values)
    recorder, running, late = register.recorder, {}, []
    while running or len(recorder.history.ops) < count:
        if late and rng.random() < 0.05:
            register.apply(late.pop(rng.randrange(len(late))))
        worker = rng.randrange(workers)
        if worker not in running:
            if len(recorder.history.ops) < count:
                running[worker] = register.start(worker), None
            continue
        op, result = running.pop(worker)
        if rng.random() < failures / 2:
            is_refused = result is None and rng.random() < 0.3
            recorder.failed(op, Unavailable("refused") if is_refused else Uncertain("late"))
            if result is None and not is_refused and rng.random() < 0.5:
                late.append(op)
        elif result is None:
            running[worker] = op, register.apply(op)
        else:
            register.end(op, *result)
    return recorder.history.ops


def corrupt(rng, ops):
    """Change one random detail of a history. The result may or may not be linearizable."""
    op, other = rng.choice(ops), rng.choice(ops)
    match rng.randrange(5):
        case 0 if op.version:
            op.version = max(1, op.version + rng.choice([-2, -1, 1, 2]))
        case 1 if op.values and (other.value or other.values):
            op.values = (other.value or other.values[0],)
        case 2 if op.is_write:
            op.end, op.values, op.version = "not_applied", (), None
        case 3 if op.is_answered and not (op.is_write and op.end == "ok"):
            op.values, op.version = (), 0 if op.is_conditional else None
        case _:
            op.invoked = other.invoked + rng.choice([-1, 0, 1])
            op.ended = op.invoked + rng.randint(0, 3)


def replay(ops, recorder, key):
    """Record copies of `ops` on `key`, with their events in the same order. Return the copies."""
    events = [(op.invoked, False, op) for op in ops] + [(op.ended, True, op) for op in ops]
    copies = {}
    for _, is_end, op in sorted(events, key=lambda event: event[:2]):
        if not is_end:
            copies[op.op] = recorder.invoke(
                op.worker, op.f, key, value=op.value, condition=op.condition, expected=op.expected
            )
        elif op.end == "ok":
            recorder.ok(copies[op.op], op.values, version=op.version)
        elif op.end == "condition_failed":
            recorder.condition_failed(copies[op.op], op.version, *op.values)
        else:
            error = Unavailable("refused") if op.end == "not_applied" else Uncertain("late")
            recorder.failed(copies[op.op], error)
    return list(copies.values())


def is_linearizable(ops, optional=()):
    """Try every order of `ops`, and every version for the writes whose version is unknown.

    The writes in `optional` may also be left out.
    """
    ops = [op for op in ops if op.is_answered or (op.is_write and op.end != "not_applied")]
    required = frozenset(n for n, op in enumerate(ops) if op.is_answered)
    ops += optional
    mentioned = {n for op in ops for n in (op.version, op.expected) if isinstance(n, int)}
    failed = set()

    def search(left, value, version):
        if not left & required:
            return True
        if (left, value, version) in failed:
            return False
        deadline = min(ops[n].ended for n in left & required)
        for n in left:
            if ops[n].invoked <= deadline:
                over = {m for m in left if ops[m].is_answered and ops[m].ended < ops[n].invoked}
                for state in _states_after(ops[n], value, version, mentioned):
                    if search(left - over - {n}, *state):
                        return True
        failed.add((left, value, version))
        return False

    return search(frozenset(range(len(ops))), None, 0)


def _states_after(op, value, version, mentioned):
    holds = _holds(op, value, version)
    if op.end == "condition_failed" or not op.is_write:
        is_right = holds != op.is_write and op.version in (None, 0 if value is None else version)
        if op.values or not op.is_write:
            is_right &= op.values == (() if value is None else (value,))
        return [(value, version)] if is_right else []
    if not holds or (op.values and op.values != (_written(op, value),)):
        return []
    versions = {version + 1, *mentioned} if op.version is None else {op.version}
    return [(_written(op, value), each) for each in versions if each > version]
