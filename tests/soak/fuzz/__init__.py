"""Coverage-guided fuzzers for the project's own parsers: `python -m tests.soak.fuzz`.

Each module in `targets` is one harness. `seeds()` returns valid inputs to start from, and
`check(data)` raises if the parser crashes or breaks an invariant on `data`. A harness runs in one
process, opens no socket and does not import atheris, so tests/tooling/test_fuzz_targets.py can run
it.
"""

from __future__ import annotations

from pathlib import Path

TARGETS = sorted(path.stem for path in (Path(__file__).parent / "targets").glob("[a-z]*.py"))
