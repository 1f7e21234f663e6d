"""Builds, runs and evaluates modules that define their own `training_step` (custom steps)."""
