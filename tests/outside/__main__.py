"""`python -m tests.outside SUITE`: runs an outside suite against three new nodes on loopback.

The exit status is 1 if a test's outcome differs from the one in tests/outside/results.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from contextlib import closing
from pathlib import Path

from tests.outside import suites
from tests.support.measurements import report_measurements
from tests.support.processes.nodes import NO_SUSPICION, Nodes


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.outside", description=__doc__)
    parser.add_argument("suite", choices=suites.SUITES)
    parser.add_argument("tests", nargs="*", help="run only the tests whose names contain these")
    parser.add_argument("--source", type=Path, help="the suite's source, instead of a download")
    parser.add_argument("--kill", action="store_true", help="kill one of the other nodes first")
    parser.add_argument("--record", action="store_true", help="update the file of results")
    return parser


def main() -> int:
    parser = _parser()
    args = parser.parse_args()
    suite = suites.SUITES[args.suite]
    if not (args.source or suite.package):
        parser.error(f"{suite.name} is not on PyPI: pass a clone of its repository as --source")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        source = args.source or suites.download(suite.package, folder / "source")
        # The outside tests repeat no command, and each outcome must match the recorded one.
        with closing(Nodes(folder / "cluster", 3, settings=NO_SUSPICION)) as nodes:
            nodes.start()
            nodes.wait_linked()
            if args.kill:
                nodes.kill("n3")
            address = nodes.node("n1").address
            outcomes = suites.run(suite, source.resolve(), address, folder, args.tests)
    recorded = suite.expected()
    found = suites.verdicts(outcomes, recorded)
    if args.record:
        recorded = recorded | found if args.tests else found
        lines = [f"{name}\t{verdict}\n" for name, verdict in sorted(recorded.items())]
        suite.results_file.write_text("".join(lines), "utf-8")
    expected = {name: each for name, each in recorded.items() if name in found or not args.tests}
    deviations = suites.deviations(outcomes, expected)
    print(*deviations, sep="\n")
    report_measurements(suite.name + " with a node killed" * args.kill, **suites.summary(found))
    print(f"{len(deviations)} tests deviate from {suite.results_file.name}")
    return 1 if deviations else 0


if __name__ == "__main__":
    sys.exit(main())
