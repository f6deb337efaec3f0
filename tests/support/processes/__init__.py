"""Helpers that start real node processes and inject faults into them."""
