"""Enables the fixtures of the test kit."""

pytest_plugins = ["kvclient.testing.fixture"]
