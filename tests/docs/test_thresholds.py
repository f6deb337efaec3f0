"""Every size at which the product changes its behaviour has a test, or a reason why it has none.

docs/internals/thresholds.md says how to declare a new constant.
"""

import pytest

from tests.docs import thresholds

pytestmark = pytest.mark.slow


def test_each_size_constant_is_crossed_by_a_test_or_has_a_reason_why_not() -> None:
    found, declared = thresholds.size_constants(), thresholds.declared_no_threshold()
    crossed, untested = thresholds.crossed().keys(), thresholds.untested().keys()
    assert sorted(found - crossed - untested - declared) == [], "see docs/internals/thresholds.md"
    assert sorted(declared - found) == [], "these constants no longer exist"
    assert sorted(declared & (crossed | untested) | crossed & untested) == [], "declared twice"


def test_every_declared_threshold_exists_and_is_printed_with_its_value(capsys) -> None:
    thresholds.main()
    assert "Limits.value_bytes = 1,048,576\n    tests/cluster/" in capsys.readouterr().out


def test_the_search_finds_integer_constants_and_nothing_else() -> None:
    source = (
        "PAGE = 128\n_A, _B = 1, 2 << 10\nWIDE: Final = 4 * PAGE\nBOTH = PAGE * WIDE\n"
        "SHARE = 0.5\nNAME = 'x'\nHEAD = Struct('<Q')\nKINDS = (Get, Put)\nlower = 3\n"
    )
    assert list(thresholds.integer_constants(source)) == ["PAGE", "_A", "_B", "WIDE", "BOTH"]
