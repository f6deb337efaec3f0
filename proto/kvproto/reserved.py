"""The prefixes that kvnode reserves in stored values. kvproto.parts describes their use."""

MARK = b"\0kvnode."
MANIFEST_MARK = MARK + b"parts\0"
"""The start of a value that describes a large value which is stored in parts."""
