"""The rules that nodes and clients both apply to their requests and to the responses."""
