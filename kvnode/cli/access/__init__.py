"""`kvnode certs` and `kvnode user`: certificates, users and permissions."""
