"""Runs the test suites of other projects against kvnode's Redis protocol.

The suites are not part of this repository. The files in `results` list each test that must pass,
and give a reason for each one that does not.

The Python suites come from PyPI. For the others, pass a checkout as `--source`:
github.com/tair-opensource/resp-compatibility at commit ed92742, or github.com/valkey-io/valkey at
the tag 7.2.7, which needs tclsh. `--record` marks a test FAILED if no refused command explains its
failure: fix the bug, or replace that word with the reason. Some tests wait only half a second for a
reply, so run them on an idle machine.
"""
