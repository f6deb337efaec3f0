"""The error of a page of changes that no node can serve."""

import asyncio
from types import SimpleNamespace

import pytest

from kvclient._calls import feed_pages
from kvclient.errors import Unavailable
from kvproto import kv_pb2 as pb
from kvproto.transport.status import Code, StreamEnded
from tests.support.fakes.closing import NEVER_CLOSED


@pytest.mark.slow
def test_a_cause_is_named_once_and_a_retry_that_times_out_does_not_hide_it(monkeypatch):
    errors = [StreamEnded(Code.UNAVAILABLE, "n4 is down")] * 2

    async def fetch(_request):
        raise errors.pop() if errors else StreamEnded(Code.DEADLINE_EXCEEDED, "late")

    cluster = SimpleNamespace(
        region_left=NEVER_CLOSED,
        require_open=lambda: None,
        engine=SimpleNamespace(router=SimpleNamespace(region="default")),
        monitor=SimpleNamespace(),
        cluster_id=b"",
        topology=SimpleNamespace(epoch=1, members=()),
        feeds=SimpleNamespace(stream_to=lambda _: SimpleNamespace(call=fetch)),
    )
    monkeypatch.setattr(feed_pages, "addresses_for", lambda *_: ["n2", "n1"])
    with pytest.raises(Unavailable, match=r"feed: n4 is down \(tried at n1, n2\)$"):
        asyncio.run(feed_pages.fetch_changes(pb.ChangesRequest(), cluster, 1.5))
