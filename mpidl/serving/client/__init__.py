"""Clients for the inference server."""

from mpidl.compat import provide_submodule_names

provide_submodule_names(__name__, "rest")
