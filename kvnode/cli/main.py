"""The entry point of `kvnode`.

Until the signal handlers are installed, Ctrl-C would print a traceback. This module therefore
imports only what the interpreter has already loaded, and `main` blocks the signals before it
imports anything else.
"""

import _signal  # type: ignore[import-not-found]  # `signal` imports enum, which takes milliseconds.
import sys

if sys.argv[1:2] == ["serve"]:
    from kvnode.lifecycle.signals import SIGNALS

    # Install handlers first: PID 1 in a container loses signals that have no handler.
    SIGNALS.heed()


def main(words: list[str] | tuple[str, ...] | None = None) -> int:
    """Run one command; return its exit status."""
    owns_process = words is None
    words = sys.argv[1:] if words is None else list(words)
    is_node = words[:1] == ["serve"]  # A node has its own signal handlers.
    held = () if is_node else (_signal.SIGINT, _signal.SIGTERM, _signal.SIGHUP)
    mask = _signal.pthread_sigmask(_signal.SIG_BLOCK, held)
    from kvnode.cli import running  # noqa: PLC0415 (after the signals are blocked)

    if is_node:
        return running.run(words)
    return running.run_interruptibly(words, mask, owns_process=owns_process)


if __name__ == "__main__":
    sys.exit(main())
