"""The runtime limits the calls of the change feed, and releases what an ended call has held."""

import asyncio

import grpc
import pytest

from kvnode.core.messages.events import ErrorCode
from kvnode.core.messages.feed import ChangesAbandoned, ChangesResult
from kvnode.runtime.access.principals import ANYBODY
from kvnode.runtime.clients.feeds import FEED_CALLS_MAX, FeedService
from kvnode.runtime.clients.requests import FeedRequest
from kvproto import kv_pb2 as pb
from tests.unit.runtime.builders import ALONE, Site, until, validator


def unanswered_service():
    """Return a service whose core never answers, and the events that the core has received."""
    events = []
    return FeedService(validator(ALONE), submit=events.append, why_closed=str), events


def page_for(event):
    return ChangesResult(event.request.id, (), b"position", caught_up=True, in_snapshot=False)


async def test_a_call_counts_towards_the_limit_until_the_core_has_answered_it():
    feeds, events = unanswered_service()
    request = FeedRequest("")
    calls = [asyncio.ensure_future(feeds.changes(request, ANYBODY)) for _ in range(FEED_CALLS_MAX)]
    await asyncio.sleep(0)
    calls.pop(0).cancel()
    await until(lambda: isinstance(events[-1], ChangesAbandoned))
    assert (await feeds.changes(request, ANYBODY)).code is ErrorCode.OVERLOADED
    feeds.answer(page_for(events[0]))
    calls.append(asyncio.ensure_future(feeds.changes(request, ANYBODY)))
    calls.append(asyncio.ensure_future(feeds.changes(request, ANYBODY, is_internal=True)))
    await asyncio.sleep(0)
    feeds.abort("stopping")
    assert {each.message for each in await asyncio.gather(*calls)} == {"stopping"}


async def test_a_node_with_an_older_topology_sends_the_caller_elsewhere():
    feeds, _ = unanswered_service()
    failure = await feeds.changes(FeedRequest("new", epoch=ALONE.epoch + 1), ANYBODY)
    assert failure.code is ErrorCode.UNAVAILABLE


@pytest.mark.parametrize("second", [pb.ChangesRequest(id=1), b"\xff"], ids=["same id", "garbage"])
async def test_a_bad_request_ends_the_stream_and_its_calls(second):
    async with Site(ALONE) as site:
        site.clients.feeds, events = unanswered_service()
        talk = site.open("KV/ChangePages")
        await talk.send(pb.ChangesRequest(id=1))
        await talk.send(second)
        assert (await talk.end())[0] is grpc.StatusCode.INVALID_ARGUMENT
        await until(lambda: isinstance(events[-1], ChangesAbandoned))


async def test_a_page_that_exceeds_the_memory_budget_fails_as_overloaded():
    async with Site(ALONE) as site:
        site.clients.feeds, events = unanswered_service()
        budget, talk = site.clients._answers, site.open("KV/ChangePages")
        budget.take(budget.free)
        await talk.send(pb.ChangesRequest(id=7))
        await until(lambda: events)
        site.clients.feeds.answer(page_for(events[0]))
        response = pb.ChangesResponse.FromString(await talk.receive())
        assert (response.id, response.failure.code) == (7, pb.OVERLOADED)
        await until(lambda: budget.free == 0)


class HalfClosedStream:
    """A stream whose client has sent some requests, and has then closed its side."""

    def __init__(self, *requests):
        self.unread = [each.SerializeToString() for each in requests]
        self.answered = []

    async def read(self):
        return None

    async def read_each(self, handle):
        while self.unread:
            if handle(self.unread.pop(0)):
                return True
        return False

    async def write(self, *messages):
        self.answered += [pb.ChangesResponse.FromString(each).id for each in messages]


async def test_a_client_that_closes_its_side_gets_the_pages_that_it_has_not_cancelled():
    async with Site(ALONE) as site:
        site.clients.feeds, events = unanswered_service()
        free = site.clients._answers.free
        stream = HalfClosedStream(
            pb.ChangesRequest(id=1), pb.ChangesRequest(id=2), pb.ChangesRequest(id=2, cancel=True)
        )
        serving = asyncio.create_task(site.clients.streams["ChangePages"](stream))
        await until(lambda: events and isinstance(events[-1], ChangesAbandoned))
        site.clients.feeds.answer(page_for(events[0]))
        await serving
        assert stream.answered == [1]
        assert site.clients._answers.free == free
