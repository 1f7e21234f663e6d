"""The site's certificate authority (CA), which issues and revokes certificates."""

from mpidl.compat import provide_submodule_names

provide_submodule_names(__name__, "authority")
