"""Makes each call of an application fail in each way that it can, one fault at a time.

- `rounds` records the calls in a first round, and plans one round for each fault.
- `outcomes` lists the ways in which a call can fail.
- `calls` recognises the same call in different rounds.
- `interceptor` and `async_interceptor` inject the fault into the clients.
- `reports` names the round in which a test has failed.

See docs/use/testing.md, and Meiklejohn et al., "Service-Level Fault Injection Testing" (2021).
"""
