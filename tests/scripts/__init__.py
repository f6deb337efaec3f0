"""Scenario scripts with recorded output, which are both tests and the examples of the tour."""
