"""The concurrent differential test: clients on several nodes get results that Redis could give.

`rounds` draws a few commands for each client, `clients` sends them at the same time, and `orders`
searches for an order in which a real Redis gives the same replies and leaves the same data.
`scenarios` repeats that while nodes die, return and join.
"""
