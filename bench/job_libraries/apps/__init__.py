"""One application for each job library. Each runs in its library's own virtual environment.

A worker imports its module. Run as a program, a module calls one of these functions:

- `enqueue(count)` schedules jobs that are all due by the time a worker starts.
- `expire()` does now what the library does after its timeout for jobs that a worker has taken.
- `hand_over(count)` stores a backlog in bulk, and takes it with the library's own script.
"""
