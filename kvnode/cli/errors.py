"""Turns every failure into one line on standard error and an exit status.

The status is 1 for a failure and 2 for wrong usage; some commands also use 3 to 5. A
traceback is printed only with KVNODE_DEBUG=1. To keep start-up fast, this module does not import
the client or the storage: an exception whose module was never imported cannot have been raised.
"""

from __future__ import annotations

import difflib
import os
import sys
from collections.abc import Iterable, Sequence

from kvnode.cli.interrupts import INTERRUPTED as INTERRUPTED
from kvproto.formats.reasons import ErrorWithReason, Reason
from kvproto.text.passwords import hide_passwords

FAILED = 1
WRONG_USAGE = 2
CONDITION_FAILED = 3
"""The status of a failed condition, and of `get --latest` for a missing key."""
UNCERTAIN = 4
"""The status of a conditional write whose outcome is unknown, and of a revocation that some nodes
may not have applied. A plain write whose outcome is unknown exits with 1.
"""
MAY_LACK_WRITES = 5
"""The status of a backup, an export or a save that was kept, but may lack acknowledged writes."""


class CommandError(ErrorWithReason):
    """A failure with the line to print and the status to exit with."""

    def __init__(
        self, message: str, *, status: int = FAILED, reason: Reason = Reason.OTHER
    ) -> None:
        super().__init__(message, reason)
        self.status = status


class UsageError(CommandError):
    """The command was called wrongly: exit 2."""

    def __init__(self, message: str) -> None:
        super().__init__(message, status=WRONG_USAGE)


def nearest(word: str, known: Iterable[str]) -> str:
    """Return ": did you mean 'x'?" for the known word closest to `word`, or nothing."""
    close = difflib.get_close_matches(word, list(known), n=1, cutoff=0.6)
    return f": did you mean {close[0]!r}?" if close else ""


def describe_error(error: BaseException) -> tuple[str, int]:
    """Return the line and the exit status for `error`."""
    if isinstance(error, CommandError):
        return str(error), error.status
    if isinstance(error, _loaded_class("kvclient.errors", "InvalidRequest")):
        return str(error), WRONG_USAGE
    if isinstance(error, _loaded_class("kvclient.errors", "PermissionDenied")):
        return f"permission denied: {error}", FAILED
    if isinstance(error, _loaded_class("kvclient._routing.outages", "QuorumLost")):
        return f"{error}; {_advice_without_quorum(error)}", FAILED
    if isinstance(error, OSError) and error.filename is not None:
        return _os_error(error), FAILED
    if isinstance(error, _expected_errors()):
        return str(error), FAILED
    kind = type(error).__name__
    return f"internal error ({kind}: {error}); set KVNODE_DEBUG=1 for a traceback", FAILED


def print_error(error: BaseException, words: Sequence[str] = ()) -> int:
    """Print `error` as one line on stderr; return the exit status.

    The error may quote a misplaced word of the command line `words`, whose password is then hidden.
    """
    if os.environ.get("KVNODE_DEBUG"):
        import traceback  # noqa: PLC0415 (slow import)

        sys.stderr.write(hide_passwords("".join(traceback.format_exception(error)), words))
    message, status = describe_error(error)
    print("kvnode:", " ".join(hide_passwords(message, words).split()), file=sys.stderr)
    return status


def _advice_without_quorum(error: BaseException) -> str:
    advice = "check the network and the nodes, or pass --timeout to wait for them"
    if getattr(error, "reason", None) is Reason.TOO_FEW_IN_REGION:
        advice += (
            "; --consistency global, or --consistency local --region NAME, can do without a "
            "region, but can miss recent writes"
        )
    return advice


def _os_error(error: OSError) -> str:
    name = os.fsdecode(error.filename) if isinstance(error.filename, bytes) else error.filename
    if isinstance(error, FileNotFoundError):
        return f"file not found: {name}"
    return f"{name}: {error.strerror or 'failed'}"


def _expected_errors() -> tuple[type[BaseException], ...]:
    return (
        OSError,
        *_loaded_class("kvclient.errors", "KVError"),
        *_loaded_class("kvclient.testing.files", "KitError"),
        *_loaded_class("kvclient.testing.history", "HistoryError"),
        *_loaded_class("kvnode.cli.cluster.node_files", "ClusterError"),
        *_loaded_class("kvnode.runtime.settings.config", "ConfigError"),
        *_loaded_class("kvnode.lifecycle.cluster_key", "ClusterKeyError"),
        *_loaded_class("kvnode.storage.data_directory", "DataDirectoryError"),
        *_loaded_class("kvnode.storage.port", "StorageError"),
    )


def _loaded_class(module: str, name: str) -> tuple[type[BaseException], ...]:
    """Return the class if its module was imported in this run; otherwise nothing."""
    kind = getattr(sys.modules.get(module), name, None)
    return (kind,) if isinstance(kind, type) and issubclass(kind, BaseException) else ()
