"""Signatures of files, folders and code."""

from mpidl.former import provide_submodule_names

provide_submodule_names(__name__, "files")
