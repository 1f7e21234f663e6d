"""Sharded modules and frozen weights."""
