"""Distributed prediction on whole datasets and on files that arrive in a folder."""
