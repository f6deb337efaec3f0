"""Tests that every background request that can be refused has a refusal response."""

from __future__ import annotations

import pytest

from kvnode.core.keys import Partition
from kvnode.core.messages.background import (
    ExchangeRequest,
    Fence,
    HashesRequest,
    HashesResponse,
    KeepLosers,
    KeysRequest,
    KeysResponse,
    LoggedResponse,
    LogLosers,
    Prune,
    PrunedResponse,
    RootsRequest,
    RootsResponse,
    SettleRequest,
    StateRequest,
    StateResponse,
    TakeOver,
    refuse,
)
from tests.unit.core.builders import KEY, WALL_MS, dot, dots

P = Partition(3)
FENCE = Fence(1, 2, b"")
REFUSED: list[tuple[ExchangeRequest | SettleRequest, object]] = [
    (RootsRequest(7, ()), RootsResponse(7, ())),
    (HashesRequest(7, P, (1,)), HashesResponse(7, False, ())),
    (KeysRequest(7, P, b"a", b"b", 9), KeysResponse(7, False, (), (), False, b"")),
    (StateRequest(7, KEY, 1, b""), StateResponse(7, False, 0, False, b"")),
    (LogLosers(7, KEY, FENCE, WALL_MS, dot("a1"), dots("b1"), "rule"), LoggedResponse(7, False)),
    (KeepLosers(7, ()), LoggedResponse(7, False)),
    (Prune(7, KEY, FENCE, dots("b1")), PrunedResponse(7, False)),
]


@pytest.mark.parametrize(("refused", "response"), REFUSED, ids=lambda each: type(each).__name__)
def test_refusal_has_the_request_id_and_no_data(
    refused: ExchangeRequest | SettleRequest, response: object
) -> None:
    reported = refuse(refused)
    assert type(reported) is type(response)  # a named tuple equals another with the same fields
    assert reported == response


def test_one_way_message_has_no_refusal_response() -> None:
    assert refuse(TakeOver(7, P, b"", is_proven=True)) is None
