"""The commands on hyperloglogs."""
