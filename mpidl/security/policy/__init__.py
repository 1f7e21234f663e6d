"""Who may do what: the site's policy, and tokens for clients."""

from mpidl.former import provide_submodule_names

provide_submodule_names(__name__, "policy")
