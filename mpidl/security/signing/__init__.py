"""Signatures of files, folders and code."""

from mpidl.compat import provide_submodule_names

provide_submodule_names(__name__, "files")
