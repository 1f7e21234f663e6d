"""Encrypted messages between the ranks of a job."""

from mpidl.compat import provide_former_names

provide_former_names(__name__)
