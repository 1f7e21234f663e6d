"""Signatures of files, folders and code."""
