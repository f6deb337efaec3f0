"""Conflict settlement: owners log the losing siblings of a conflict and then remove them."""
