"""Identities: names, certificates, private keys, and certificate validation."""

from mpidl.compat import provide_submodule_names

provide_submodule_names(__name__, "identity", "keystore")
