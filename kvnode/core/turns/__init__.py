"""Steps that prepare a turn: choosing the keys to fetch, precomputing, and filtering writes."""
