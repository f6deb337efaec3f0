"""How calls and notices travel on a bulk stream, and what their senders learn of a lost one."""

from types import SimpleNamespace

import pytest

from kvnode.runtime.peers import calls
from kvnode.runtime.peers.calls import NO_RESPONSE, PIECE_BYTES, OutgoingCalls, Pieces
from kvnode.runtime.peers.codec import BadFrame
from kvproto.peer_pb2 import PeerFrame


class Ends:
    """Both ends of a stream, whose frames the test moves."""

    def __init__(self):
        self.timers, self.responses = [], []
        self.caller, self.callee = OutgoingCalls(self, lambda: None), Pieces(lambda: None)

    def call_later(self, _delay_s, callback):
        self.timers.append(callback)
        return SimpleNamespace(cancel=lambda: self.timers.remove(callback))

    def call(self, request):
        self.caller.call(request, 1, self.responses.append)

    def exchange(self):
        """Move one frame each way. The callee returns every request as its response."""
        for call_id, request in self.callee.take(frame_of(self.caller)):
            self.callee.respond(call_id, request)
        self.caller.take(frame_of(self.callee))


def frame_of(end):
    end.fill(frame := PeerFrame())
    assert frame.ByteSize() < 3 * PIECE_BYTES
    return frame


@pytest.mark.parametrize("extra", [-1, 0, 1])
def test_a_short_call_overtakes_a_long_one_and_both_arrive_whole(rng, extra):
    ends, long = Ends(), rng.randbytes(3 * PIECE_BYTES + extra)
    ends.call(long)
    ends.call(b"short")
    for _ in range(10):
        ends.exchange()
    assert (ends.responses, ends.timers) == ([b"short", long], [])


def test_a_lost_link_distinguishes_requests_that_were_sent_from_those_that_were_not():
    ends = Ends()
    ends.call(b"sent")
    frame_of(ends.caller)
    ends.call(b"waiting")
    ends.caller.on_lost(is_stream_lost=False)
    assert ends.responses == [NO_RESPONSE, None]
    assert not frame_of(ends.caller).call_pieces


def test_a_response_after_the_timeout_is_ignored():
    ends = Ends()
    ends.call(b"slow")
    ((call_id, _),) = ends.callee.take(frame_of(ends.caller))
    ends.timers[0]()
    ends.callee.respond(call_id, b"late")
    ends.exchange()
    assert ends.responses == [NO_RESPONSE]


def test_the_queues_of_both_ends_are_bounded(monkeypatch):
    monkeypatch.setattr(calls, "STREAM_BYTES_MAX", 2 * PIECE_BYTES)
    ends = Ends()
    ends.call(bytes(PIECE_BYTES))
    ends.call(b"small")
    ((call_id, _),) = ends.callee.take(frame_of(ends.caller))
    ends.callee.respond(call_id, bytes(PIECE_BYTES))
    ends.exchange()
    assert ends.responses == [None, NO_RESPONSE]
    endless = PeerFrame(call_pieces=[{"id": 1, "data": bytes(PIECE_BYTES), "more": True}] * 3)
    with pytest.raises(BadFrame, match="too long"):
        ends.callee.take(endless)


def test_equal_notices_are_sent_once_and_their_number_is_bounded():
    ends = Ends()
    for number in range(calls.NOTICES_MAX + 5):
        ends.caller.notify(b"%d" % number)
        ends.caller.notify(b"0")
    assert list(frame_of(ends.caller).notices) == [b"%d" % n for n in range(calls.NOTICES_MAX)]
    assert not frame_of(ends.caller).notices
