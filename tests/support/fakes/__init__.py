"""Fakes of the project's interfaces, one for each interface."""
