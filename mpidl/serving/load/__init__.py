"""Load generators for benchmarking a server."""
