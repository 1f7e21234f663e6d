"""Tests of parameter groups, EMA and `configure_optimizers` on several ranks."""
