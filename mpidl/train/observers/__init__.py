"""Observers of the training loop: metrics, plots, audit log, tracing and signal handling."""
