"""`kvnode`: finds the command that was named, hands it its arguments, tells how it ended.

Decides the exit status: 0 done, 1 failed or absent, 2 wrong usage, 130 interrupted. Laws: no
traceback ever reaches the terminal (unless KVNODE_DEBUG=1 asks for it); a reader that goes away and
Ctrl-C are quiet; no text of ours fails for want of a character or of somebody to read it; importing
this module imports nothing of the client, the node or rich, since every command pays for what it
imports. Held by tests/unit/cli/test_main.py.
"""

from __future__ import annotations

import sys

if sys.argv[1:2] == ["serve"]:
    from kvnode.runtime.lifecycle.signals import SIGNALS

    SIGNALS.heed()  # before all else: what comes earlier is lost to a container's first process

import importlib
import io
import os
import shlex
from collections.abc import Sequence

from kvnode import __version__
from kvnode.cli.arguments import COMMANDS, Command, parse
from kvnode.cli.data_arguments import OTHER_NAMES
from kvnode.cli.errors import FAILED, INTERRUPTED, WRONG_USAGE, UsageError, complain, nearest

_ABOUT = "kvnode: a leaderless, replicated key-value store"
_STDOUT, _STDERR = 1, 2


def main(words: Sequence[str] | None = None) -> int:
    """Run one command; return its exit status."""
    if not os.environ.get("KVNODE_DEBUG"):
        # gRPC's own lines on stderr tell a user nothing that our one line does not.
        os.environ["GRPC_VERBOSITY"] = "NONE"
    _open_streams()
    try:
        return _closed(_run(sys.argv[1:] if words is None else list(words)))
    except KeyboardInterrupt:
        return INTERRUPTED
    except BrokenPipeError:
        _abandon_stdout()
        return FAILED
    except SystemExit as done:  # argparse, after --help
        return done.code if isinstance(done.code, int) else 0
    except Exception as error:  # noqa: BLE001 (the edge: every failure becomes one line)
        return complain(error)


def _run(words: list[str]) -> int:
    if not words:
        print(_help(), file=sys.stderr)
        return WRONG_USAGE
    if words[0] == "help":
        words = [*words[1:3], "--help"]
    name, *rest = words
    name = OTHER_NAMES.get(name, name)
    if name in {"-h", "--help"}:
        print(_help())
    elif name == "--version":
        print(f"kvnode {__version__}")
    else:
        return _run_command(name, rest)
    return 0


def _run_command(name: str, words: list[str]) -> int:
    """Run a command, be it of one word or of two: `keyspace create`."""
    if name == "set" and len(words) == 2 and not any(word.startswith("-") for word in words):
        raise UsageError(f"set changes a node: `kvnode put {shlex.join(words)}` stores a value")
    first = f"{name} "
    seconds = [each.removeprefix(first) for each in COMMANDS if each.startswith(first)]
    if not seconds:
        return _call(_command(name), name, words)
    if words[:1] in (["-h"], ["--help"]):
        print(_help(first))
        return 0
    if not words or words[0] not in seconds:
        got = f", got {words[0]!r}{nearest(words[0], seconds)}" if words else ""
        known = f"{', '.join(seconds[:-1])} or {seconds[-1]}"
        raise UsageError(f"after {name} comes {known}{got} (see `kvnode {name} --help`)")
    return _call(COMMANDS[first + words[0]], first + words[0], words[1:])


def _command(name: str) -> Command:
    if name in COMMANDS:
        return COMMANDS[name]
    if name.startswith("-"):
        meant = nearest(name, ("--version", "--help"))
        raise UsageError(
            f"no flag {name} here{meant}; flags stand after the command (see `kvnode --help`)"
        )
    raise UsageError(f"no command {name!r}{nearest(name, COMMANDS)} (see `kvnode --help`)")


def _call(command: Command, name: str, words: list[str]) -> int:
    arguments = parse(name, command, words)
    module, _, function = command.handler.partition(":")
    handler = getattr(importlib.import_module(f"kvnode.cli.{module}"), function)
    if "certs" not in arguments:
        return int(handler(arguments))
    from kvnode.cli.access.credentials import shown  # noqa: PLC0415 (not every command asks nodes)

    with shown(arguments):
        return int(handler(arguments))


def _help(first: str = "") -> str:
    """Return all commands, or those that begin with a word."""
    shown = {name: each for name, each in COMMANDS.items() if name.startswith(first)}
    width = max(map(len, shown))
    lines = [f"  {name:<{width}} {command.summary}" for name, command in shown.items()]
    usage = "usage: kvnode COMMAND [ARGUMENTS]     kvnode COMMAND --help     kvnode --version"
    return "\n".join([_ABOUT, "", usage, "", *lines])


def _open_streams() -> None:
    """Make printing safe, whatever the caller closed and whatever its locale can spell."""
    # A closed stream's number would go to the next file or socket, and what is printed there too.
    while (opened := os.open(os.devnull, os.O_RDWR)) <= _STDERR:
        os.set_inheritable(opened, True)
    os.close(opened)
    # sys.stdin stays None: no value is not an empty one.
    sys.stdout = sys.stdout or os.fdopen(_STDOUT, "w")
    sys.stderr = sys.stderr or os.fdopen(_STDERR, "w")
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="replace")


def _closed(status: int) -> int:
    """Flush now: a reader that has gone is then our matter, not the interpreter's."""
    sys.stdout.flush()
    return status


def _abandon_stdout() -> None:
    """Point stdout nowhere, so that its last flush at exit cannot complain."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, sys.stdout.fileno())
    os.close(nowhere)


if __name__ == "__main__":
    sys.exit(main())
