"""The site's authority: it certifies keys, and revokes certificates."""

from mpidl.former import provide_submodule_names

provide_submodule_names(__name__, "authority")
