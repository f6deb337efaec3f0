"""The administrative API: status, health, metrics, hints, repairs, conflicts and topology
changes.
"""
