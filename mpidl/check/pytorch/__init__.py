"""Repeats a job in plain PyTorch, for comparison. Imported only for PyTorch modules."""
