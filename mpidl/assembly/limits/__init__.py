"""Resolves `task.limits`, and finds the limits that training data press against."""
