"""The encodings and reserved bytes on which nodes and clients must agree."""
