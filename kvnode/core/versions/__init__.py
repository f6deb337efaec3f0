"""The state of one key: its versions, their causal context, and the choice of the version that a
read returns.
"""
