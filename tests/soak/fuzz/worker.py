"""The process in which one harness runs under atheris. tests.soak.fuzz.__main__ starts it.

Arguments: the target, its CPU seconds, its seed directory, and then libFuzzer's own arguments.
"""

from __future__ import annotations

import hashlib
import importlib
import os
import signal
import sys
import time
from pathlib import Path


def main() -> None:
    import atheris  # noqa: PLC0415 (not installed for the ordinary tests, which import all modules)

    name, seconds, seed_folder, *flags = sys.argv[1:]
    with atheris.instrument_imports(include=["kvnode", "kvclient", "kvproto", "h11"]):
        target = importlib.import_module(f"tests.soak.fuzz.targets.{name}")
    for number, seed in enumerate(target.seeds()):
        (Path(seed_folder) / str(number)).write_bytes(seed)
    prefix = dict(flag.partition("=")[::2] for flag in flags)["-artifact_prefix"]
    end = time.process_time() + float(seconds)

    def run(data: bytes) -> None:
        try:
            target.check(data)
        except Exception:
            # libFuzzer saves the input in an exit handler, which does not run in every target.
            Path(f"{prefix}crash-{hashlib.sha1(data).hexdigest()}").write_bytes(data)
            raise
        # libFuzzer's own limit is wall time, which says little on a busy machine.
        if time.process_time() > end:
            os.kill(os.getpid(), signal.SIGUSR1)  # libFuzzer prints its totals and exits with 0

    atheris.Setup([sys.argv[0], *flags], run)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
