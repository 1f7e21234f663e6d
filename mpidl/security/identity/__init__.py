"""Who somebody is: names, certificates, keys, and whether they are valid."""

from mpidl.former import provide_submodule_names

provide_submodule_names(__name__, "identity", "keystore")
