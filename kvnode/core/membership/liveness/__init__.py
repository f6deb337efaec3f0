"""Failure detection and clock skew detection."""
