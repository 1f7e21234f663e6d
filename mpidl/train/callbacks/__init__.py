"""Callbacks: a user's objects whose hooks the training loop calls."""
