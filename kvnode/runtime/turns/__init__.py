"""Decides when the pump runs a turn: after an event, or at a time that the core has requested."""
