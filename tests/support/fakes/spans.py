"""A fake of the span exporter, which keeps the spans in memory."""

from __future__ import annotations

from kvproto.formats.traces import Trace


class Spans:
    """A fake span collector."""

    def __init__(self) -> None:
        self.ended: list[tuple[str, Trace, str]] = []

    def __call__(self, name: str, trace: Trace):
        spans = self

        class Span:
            def __init__(self) -> None:
                self.trace = trace._replace(parent_id=name.encode().ljust(8, b"-"))

            def end(self, error: str) -> None:
                spans.ended.append((name, trace, error))

        return Span()
