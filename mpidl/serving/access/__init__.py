"""Authentication, authorization, rate limits and TLS for the server and its clients."""

from mpidl.compat import provide_submodule_names

provide_submodule_names(__name__, "rules")
