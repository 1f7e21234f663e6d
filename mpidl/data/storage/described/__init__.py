"""Reads the samples and the origins that a manifest describes."""
