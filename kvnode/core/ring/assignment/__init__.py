"""Assigns replicas to nodes evenly and across racks, while moving as few as possible."""
