"""Failures keep their reasons between this version and the releases that send only texts."""

from __future__ import annotations

import pytest

from kvproto.formats.reasons import Reason
from kvproto.formats.released_texts import Carrier, decode_reason, encode_message

FAILURE, COMMAND, STATUS = Carrier.FAILURE, Carrier.COMMAND, Carrier.STATUS
TOO_FEW = "read quorum not met: 1 of 2 required replicas are reachable"

COMPARED = [
    (FAILURE, Reason.WRONG_CLOCK, "this node's clock differs from the cluster's time"),
    (FAILURE, Reason.UNSUPPORTED_FLAGS, "flags 128 are not known here"),
    (FAILURE, Reason.WRONG_TYPE, "wrong type: the key holds a set, which is not a plain value"),
    (FAILURE, Reason.NOT_RESPONDING, "the others are not responding"),
    (FAILURE, Reason.TOO_FEW_REPLICAS, f"{TOO_FEW}; n2 and n3 are down"),
    (FAILURE, Reason.TOO_FEW_IN_REGION, f"{TOO_FEW} in region ap"),
    (FAILURE, Reason.TOO_MANY_SIBLINGS, "129 siblings: read the key and merge its siblings first"),
    (FAILURE, Reason.FILL_INVALIDATED, "the key was written while its value was computed"),
    (FAILURE, Reason.WRITER_EXPIRED, "increments counters (its writer id) has expired"),
    (FAILURE, Reason.INVALID_CURSOR, "the cursor belongs to another cluster"),
    (COMMAND, Reason.TOO_FEW_IN_REGION, f"{TOO_FEW}; replicas in region ap did not respond"),
    (COMMAND, Reason.NO_SUCH_INDEX, "index out of range"),
    (COMMAND, Reason.NO_SUCH_INDEX, "no such key"),
    (STATUS, Reason.OTHER_CLUSTER, "this node belongs to another cluster (shop)"),
    (STATUS, Reason.TLS_REQUIRED, "this node requires TLS: give the client its certificates"),
    (STATUS, Reason.KEYSPACE_EXISTS, "keyspace carts already exists"),
    (STATUS, Reason.KEYSPACE_EXISTS, "keyspace carts exists already"),
    (STATUS, Reason.CHANGE_IN_PROGRESS, "during rebalancing: wait until that is done"),
    (STATUS, Reason.NODE_NOT_RUNNING, "n4 does not answer at a:4"),
    (Carrier.STDERR, Reason.NODE_REMOVED, "n4 was removed from the cluster"),
]
ONLY_SENT = [
    (FAILURE, Reason.FOREIGN_CONTEXT, "context was not given out by this cluster for this key"),
    (FAILURE, Reason.OTHER, "the deadline passed"),
    (STATUS, Reason.LOGIN_FAILED, "authentication failed for 'ada': no such user"),
    (STATUS, Reason.REQUEST_TOO_LARGE, "Received message larger than max (9 vs. 8)"),
    (STATUS, Reason.UNSUPPORTED_CHANGE, "this node knows of no such change"),
    (STATUS, Reason.UNSUPPORTED_CHANGE, "this node does not support the topology change"),
]


@pytest.mark.parametrize(("carrier", "reason", "text"), COMPARED + ONLY_SENT)
def test_a_released_text_is_recognized_and_passed_on_unchanged(carrier, reason, text):
    assert decode_reason(carrier, text) is reason
    assert encode_message(carrier, text, reason) == text


@pytest.mark.parametrize(("carrier", "reason"), [*dict.fromkeys(row[:2] for row in COMPARED)])
def test_a_reworded_message_is_recognized_without_its_reason(carrier, reason):
    assert decode_reason(carrier, encode_message(carrier, "new {words}", reason)) is reason


@pytest.mark.parametrize("sent", ["other", "from_a_newer_release"])
def test_the_text_is_ignored_if_a_reason_was_sent(sent):
    assert decode_reason(FAILURE, TOO_FEW, sent) is Reason.OTHER
