"""Observers of the training loop: metrics, plots, audit log, tracing and signal handling."""

from mpidl.compat import provide_submodule_names

provide_submodule_names(__name__, "metrics")
