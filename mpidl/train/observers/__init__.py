"""Who is told what happens in a run: metrics, curves, audit, signals."""

from mpidl.former import provide_submodule_names

provide_submodule_names(__name__, "metrics")
