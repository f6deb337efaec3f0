"""Mutants of the rules that make the retries of typed calls safe (docs/internals/retries.md)."""

from __future__ import annotations

from collections.abc import Sequence

from kvclient._calls.field_increments import _Total
from kvclient._calls.pipeline import Pipeline
from kvclient._transport.command_attempts import CommandAttempts
from kvnode.redis.server.grpc_requests import RunningRequest
from kvnode.redis.server.grpc_streams import _CommandStream
from kvnode.redis.state.terms import Terms
from kvnode.redis.typed import member_pops, named_pops
from kvnode.redis.typed.lists import claims, takers
from kvnode.redis.values import attempts, latching
from tests.sim.bugs.planted import Place, mutant


@mutant("an attempt's end is ignored", breaks="17-returned-is-final")
def _no_end() -> Sequence[Place]:
    """A node runs an attempt to completion, however late that is."""
    return [
        (Terms, "until", property(lambda _: 0)),
        (_CommandStream, "_extend_allowance", lambda *_: None),
        (RunningRequest, "abandon", lambda _: None),  # The cancellation is later still.
    ]


@mutant("an attempt's end is checked only at its start", breaks="17-returned-is-final")
def _no_end_of_writes() -> Sequence[Place]:
    """An attempt that has begun in time may write with any timestamp."""
    return [(Terms, "until", property(lambda _: 0))]


@mutant("a retry does not recognise its own write", breaks="17-removal-stays")
def _no_recognition() -> Sequence[Place]:
    """A retry writes a member again, although another write has replaced that of its call."""
    return [(attempts, "_writes_in", lambda _: {})]


@mutant("a client does not confirm its pops", breaks="17-popped-once")
def _no_confirmation() -> Sequence[Place]:
    """The claim of a delivered item stays, so the item is requeued."""
    return [(CommandAttempts, "confirm", lambda *_: None)]


@mutant("a pop is confirmed before its reply arrives", breaks="17-job-stays")
def _early_confirmation() -> Sequence[Place]:
    """The home removes a claim at once, so a lost reply loses the item."""
    pop = claims.pop

    def releasing(home, *arguments):
        popped = yield from pop(home, *arguments)
        held = claims.release_arguments(popped.taken)
        yield from claims.list_release(home.session, home.key.key, held)
        return popped

    return [(claims, "pop", releasing)]


@mutant("a retried move has a new command id", breaks="17-job-stays")
def _move_forgets_its_claim() -> Sequence[Place]:
    """The retry of a move takes another item, and its caller never learns of the first."""
    return [(takers, "_command_id", lambda session: session.host.random.randbytes(12))]


@mutant("a retried push has a new position", breaks="17-pushed-in-order")
def _push_forgets_its_name() -> Sequence[Place]:
    """The retry of a push stores its items a second time."""
    send = Pipeline._send

    def renaming(self, *arguments):
        self._position = 0
        return send(self, *arguments)

    return [(Pipeline, "_send", renaming)]


@mutant("a move does not store its item", breaks="17-moved-once")
def _no_delivery() -> Sequence[Place]:
    """The caller gets the item, but its own list does not."""
    return [(claims, "deliver", lambda *_: iter(()))]


@mutant("a retried pop of a member ignores its notes", breaks="17-job-stays")
def _no_notes() -> Sequence[Place]:
    """The retry of a set's pop finds no note, and removes a second member."""
    read_note = member_pops.read_note
    return [(member_pops, "read_note", lambda session, key, _: read_note(session, key, b""))]


@mutant("a retried pop of a count trusts the record", breaks="17-units-stay")
def _no_notes_of_counts() -> Sequence[Place]:
    """An increment hides the pop's delete, so the retry removes the new count instead."""
    read_note = named_pops.read_note
    return [(named_pops, "read_note", lambda session, key, _: read_note(session, key, b""))]


@mutant("a pop by name is not isolated", breaks="17-units-stay")
def _pop_without_latch() -> Sequence[Place]:
    """In a keyspace without isolation, two callers delete a counter and both get its value."""
    return [(latching, "isolates", lambda *_: True)]


@mutant("a retried increment has no running total", breaks="17-counted-once")
def _no_total() -> Sequence[Place]:
    """Each attempt of an increment adds its amount."""

    def describe(self, attempt, began):
        attempt.number = self._attempts

    return [(_Total, "_describe", describe), (_Total, "_is_repeatable", lambda *_: True)]


@mutant("a typed call is not retried", breaks="17-calls-succeed")
def _no_retry() -> Sequence[Place]:
    """A write whose node does not respond ends as uncertain."""
    return [(Pipeline, "_is_repeatable", lambda self, place: self.is_read[place])]
