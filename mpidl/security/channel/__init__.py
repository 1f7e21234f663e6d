"""Encrypted messages between the ranks of a job."""

from mpidl.former import provide_submodule_names

provide_submodule_names(__name__, "section")
