"""Benchmarks of kvnode, alone or compared with other stores.

    python -m bench --help

See bench/README.md. This package is not installed with kvnode.
"""
