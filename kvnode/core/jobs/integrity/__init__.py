"""Data integrity: finds damaged records and recovers them from other owners."""
