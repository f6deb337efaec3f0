"""The model-based test: random steps run against real nodes and against a reference model.

docs/internals/model-test.md explains how to run it, how to replay a failure and how to add a
feature.
"""
