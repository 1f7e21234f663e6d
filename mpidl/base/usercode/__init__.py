"""Loads user code that settings refer to: lookup, consent, checksums and execution."""
