"""The GPU self-test, which checks every kernel and fast path once and caches the results."""
