"""Prediction and evaluation with modules that have a custom step."""
