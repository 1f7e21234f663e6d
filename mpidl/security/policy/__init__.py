"""Authorization: the site's access policy, and bearer tokens for clients."""

from mpidl.compat import provide_submodule_names

provide_submodule_names(__name__, "policy")
