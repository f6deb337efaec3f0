"""The reference model: the results that the manual allows, computed in memory.

This package imports only the standard library, so a bug in the product cannot also be a bug here.
It performs no I/O and reads no clock. Its tests are in tests/tooling/model/test_reference.py.
"""
