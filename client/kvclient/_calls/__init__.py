"""The steps of each call that the sync and the async API share: validation, batches, scans."""
