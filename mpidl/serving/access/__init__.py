"""Who a client is, and what it may ask for."""

from mpidl.former import provide_submodule_names

provide_submodule_names(__name__, "rules")
