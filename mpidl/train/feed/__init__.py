"""Turns the batches of a loader into micro-batches of model inputs on the device."""

from mpidl.compat import provide_submodule_names

provide_submodule_names(__name__, "batches")
