"""Splitting the batches of a DataLoader among the ranks."""
