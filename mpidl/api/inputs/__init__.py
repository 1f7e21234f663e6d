"""Converts, validates and stores the samples that are passed to `mpidl.fit`."""
