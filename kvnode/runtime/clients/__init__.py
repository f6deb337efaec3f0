"""The client-facing service: pipelines, unary calls, input validation and response encoding."""
