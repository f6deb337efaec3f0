"""Tests of the description of the machine that is saved with results."""

from __future__ import annotations

import json
import sys

from kvnode.bench import machine


def test_a_result_names_machine_versions_and_commit() -> None:
    reported = machine.describe("pytest", "no-such-package")
    assert reported["python"] == sys.version.split()[0]
    assert reported["packages"].keys() == {*machine.PACKAGES, "pytest", "no-such-package"}
    assert reported["packages"]["no-such-package"] is None
    assert reported["packages"]["pytest"]
    assert reported["processors"] >= 1
    assert json.loads(json.dumps(reported)) == reported
