"""Runs the cases of resp-compatibility with that project's own code, and records them."""

from __future__ import annotations

import argparse
import json
from collections import Counter
from pathlib import Path

import recording
import redis
import resp_compatibility as suite


def main() -> None:
    suite.args = argparse.Namespace(cluster=False, specific_version="7.2.0")
    seen = Counter()
    for case in json.loads(Path("cts.json").read_text("utf-8")):
        seen[case["name"]] += 1
        name = case["name"] + (f" ({seen[case['name']]})" if seen[case["name"]] > 1 else "")
        if not recording.is_selected(name):
            continue
        # The cases expect RESP 2, which is no longer redis-py's default. Each gets a connection of
        # its own, because one that fails can leave its connection in MULTI.
        with redis.Redis(
            recording.HOST, recording.PORT, decode_responses=True, protocol=2, socket_timeout=60
        ) as suite.r:
            suite.r.response_callbacks = {}
            suite.g_results.clear()
            suite.run_test(case)
        for result in suite.g_results.values():
            reasons = "".join(str(each.reason) for each in result.failed)
            recording.record(name, "passed" if result.passed else "failed", reasons)


if __name__ == "__main__":
    main()
