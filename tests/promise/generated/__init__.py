"""Compares this tree with a release on generated programs; tests/README.md describes it."""
