"""Writes that the same owners are to hold, carried out together."""
