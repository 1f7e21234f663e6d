"""Deprecated names."""
