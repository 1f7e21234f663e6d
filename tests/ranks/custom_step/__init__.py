"""Modules with their own training_step, against plain PyTorch and across ranks."""
