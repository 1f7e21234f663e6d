"""Gradient synchronization for PyTorch loops."""
