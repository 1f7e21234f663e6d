"""Mutation testing of the core; see README.md in this folder."""
