"""Serializes Python and PyTorch state to bytes without pickle, preserving types."""
