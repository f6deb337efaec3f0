"""Runs the test suites of other projects against kvnode's Redis protocol.

The suites are not part of this repository. The files in `results` list each test that must pass,
and give a reason for each one that does not. docs/internals/testing.md describes how to run them.
"""
