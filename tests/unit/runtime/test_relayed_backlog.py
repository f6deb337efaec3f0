"""What a relay passes on of the frames that have waited through a pause."""

from hypothesis import given
from hypothesis import strategies as st

from kvnode.runtime.relayed_backlog import PING, Backlog
from kvproto.transport.frames import ACK, END_HEADERS, Kind, frame

ACKNOWLEDGEMENT = frame(Kind.PING, ACK, 0, PING[-8:])


def call(stream):
    return frame(Kind.HEADERS, END_HEADERS, stream, b"block"), frame(Kind.DATA, 0, stream, b"put")


@given(st.integers(1, 200))
def test_the_messages_of_a_cancelled_call_follow_its_cancellation(size):
    (head, data), waiting = call(1), b"".join(call(3))
    reset, unfinished = frame(Kind.RST_STREAM, 0, 1, bytes(4)), data[:-1]
    sent, backlog = b"rest" + head + data + waiting + reset + unfinished, Backlog(len(b"rest"))
    for at in range(0, len(sent), size):
        backlog.add(sent[at : at + size])
    assert backlog.release() == b"rest" + head + waiting + reset + data + unfinished


def test_frames_are_held_until_two_of_its_own_pings_are_acknowledged_in_turn():
    backlog, other = Backlog(0), frame(Kind.PING, ACK, 0, bytes(8))
    seen = [
        (backlog.add(each), backlog.is_complete)
        for each in (b"", other, ACKNOWLEDGEMENT, other, ACKNOWLEDGEMENT)
    ]
    assert seen == [(True, False), (False, False), (True, False), (False, False), (False, True)]
