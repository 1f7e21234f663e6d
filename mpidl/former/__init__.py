"""Names of earlier releases: they do what they did, and warn with the present name.

What a release has called otherwise has a line in `mpidl.former.tables`, and its present definition
one that points there: `@with_former_names` on a class or function, `provide_former_names(__name__)`
at the end of a module. Nothing here runs in programs that use present names only, but for one frame
around calls whose arguments have changed.
"""

from mpidl.former.names import (
    provide_former_names,
    provide_submodule_names,
    with_former_arguments,
    with_former_names,
)

__all__ = [
    "provide_former_names",
    "provide_submodule_names",
    "with_former_arguments",
    "with_former_names",
]
