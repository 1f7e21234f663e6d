"""Construct a user's module, track its Python state, and report its failures."""
