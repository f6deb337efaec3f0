"""Builds reference models, and checks which observations they accept."""

from __future__ import annotations

from tests.model.reference.failure import Failure
from tests.model.reference.layout import Layout, Settings
from tests.model.reference.model import Attempt, Model, Place
from tests.model.reference.versions import Interval, Observation

KEYS, ROOM = Place("default"), Place("default", b"room")


def at(start, end=None, **options):
    return Attempt(Interval(start, start if end is None else end), **options)


def model_of(nodes=3, **settings):
    members = [f"n{number}" for number in range(1, nodes + 1)]
    keyspaces = {"default": Settings(**settings)}
    return Model(Layout(keyspaces=keyspaces, members=members))


def accepts(check, *args):
    try:
        check(*args)
    except Failure:
        return False
    return True


def readable(model, attempt, candidates=(None, b"old", b"new"), place=KEYS):
    """Return the candidates that the model accepts as the value of the key `k`."""
    return {v for v in candidates if accepts(model.check, place, b"k", Observation.of(v), attempt)}
