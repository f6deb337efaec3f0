"""The coordinator role: clients' gets, puts, conditional writes, scans and feed calls."""
