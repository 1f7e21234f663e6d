"""Optimizer setup: schedules, parameter groups, weight EMA and `configure_optimizers`."""
