"""Tests that the formats can hold what the constants allow, and that settings are consistent.

tests/tooling/test_house.py checks that every setting has a unit, a range and a description.
"""

from __future__ import annotations

from dataclasses import FrozenInstanceError, fields

import pytest

from kvnode.core import constants
from kvnode.core.settings import Limits
from kvproto.transport.messages import MESSAGE_BYTES_MAX


def test_record_format_can_hold_the_maximum_counts() -> None:
    # The version count and a vote's version index are one byte each.
    assert constants.SIBLINGS_MAX <= 0xFF
    assert constants.CONTEXT_ENTRIES_MAX <= 0xFFFF
    assert constants.VOTES_MAX <= 0xFFFF


def test_largest_configurable_frame_is_accepted_by_every_node() -> None:
    highest = {field.name: field.metadata["high"] for field in fields(Limits)}
    assert highest["frame_operations"] <= constants.FRAME_OPERATIONS_MAX


def test_response_with_all_siblings_and_a_copy_of_the_winner_fits_a_message() -> None:
    highest = {field.name: field.metadata["high"] for field in fields(Limits)}
    beside = 1 << 20  # contexts, votes, a topology
    assert constants.RECORD_BYTES_MAX + highest["value_bytes"] + beside <= MESSAGE_BYTES_MAX


def test_votes_of_three_replicas_fit_for_the_maximum_number_of_siblings() -> None:
    assert 3 * constants.SIBLINGS_MAX <= constants.VOTES_MAX


def test_the_defaults_agree_with_one_another() -> None:
    limits = Limits()
    assert limits.operations_per_client <= limits.operations_in_flight
    assert limits.bulk_bytes <= limits.value_bytes <= limits.frame_bytes <= limits.outbox_bytes
    assert limits.repair_wait_ms < limits.widen_after_ms < limits.conflict_wait_ms
    assert limits.conflict_wait_ms < limits.silence_ms <= limits.timeout_ms
    assert limits.heartbeat_ms * 2 < limits.silence_ms
    assert limits.timeout_ms <= constants.CLIENT_TIMEOUT_MS_MAX


def test_limits_are_immutable() -> None:
    with pytest.raises(FrozenInstanceError):
        Limits().value_bytes = 1  # type: ignore[misc]
