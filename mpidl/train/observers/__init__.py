"""Observers of the training loop: metrics, plots, audit log, tracing and signal handling."""

from mpidl.former import provide_submodule_names

provide_submodule_names(__name__, "metrics")
