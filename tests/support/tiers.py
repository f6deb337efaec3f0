"""Divides the cases of a slow test between CI and the long tier."""

from __future__ import annotations

from collections.abc import Iterable

import pytest


def long_except(cases: Iterable[object], *in_ci: object) -> list[object]:
    """Return the cases for `parametrize`, and mark all but those that CI runs as `long`."""
    every = list(cases)
    assert in_ci and all(case in every for case in in_ci)
    return [case if case in in_ci else _long(case) for case in every]


def _long(case: object) -> object:
    return pytest.param(*(case if isinstance(case, tuple) else (case,)), marks=pytest.mark.long)
