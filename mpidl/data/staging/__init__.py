"""Stages datasets to node-local storage, reading each byte from the source only once."""
