"""Authentication, authorization, rate limits and TLS for the server and its clients."""

from mpidl.former import provide_submodule_names

provide_submodule_names(__name__, "rules")
