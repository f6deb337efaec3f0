"""The soak: long, full-size test runs that are started by hand. See tests/soak/__main__.py."""
