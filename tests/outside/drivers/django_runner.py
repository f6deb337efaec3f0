"""A runner for Django's own tests that records their outcomes."""

from __future__ import annotations

import unittest

import recording
from django.test.runner import DiscoverRunner


class Result(unittest.TextTestResult):
    def stopTest(self, test):  # noqa: N802 (unittest's name)
        super().stopTest(test)

        def texts(entries):
            # A subtest names the test that it belongs to.
            return [text for each, text in entries if getattr(each, "test_case", each) is test]

        failures, skips = texts(self.errors + self.failures), texts(self.skipped)
        outcome = "failed" if failures else "skipped" if skips else "passed"
        recording.record(
            test.id().removeprefix("cache.tests."), outcome, "".join(failures or skips)
        )


class Runner(DiscoverRunner):
    def __init__(self, **options):
        super().__init__(**options | {"test_name_patterns": recording.SELECTED})

    def get_resultclass(self):
        return Result
