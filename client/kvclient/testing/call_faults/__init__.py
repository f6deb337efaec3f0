"""Makes each call of an application fail in each way that it can, one fault at a time.

- `rounds` records the calls in a first round, and `plans` numbers the rounds that follow from it.
- `outcomes` lists the ways in which a call can fail, and `script` decides which one happens.
- `calls` and `callers` recognise the same call, and the same thread or task, in different rounds.
- `blocks` holds the state of a running `with fault:` block.
- `interceptor` and `async_interceptor` implement the client's hook (kvclient._calls.call_hook).
  `requests` gives a request its outcome, and `tears` finds the part of a command that can remain.
- `crashes` ends a block as if its process had been killed.
- `scheduler` runs the calls in a chosen order, and `activity` detects when all callers wait.
  `uncontrolled` notices the callers that it cannot order.
- `increments` gives concurrent increments the same number.
- `reports` names the round in which a test has failed, and `counts` counts those that pass.

See docs/use/testing.md, Meiklejohn et al., "Service-Level Fault Injection Testing" (2021), and
Musuvathi and Qadeer, "Iterative Context Bounding for Systematic Testing of Multithreaded Programs"
(2007).
"""
