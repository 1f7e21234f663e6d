"""Backward compatibility: deprecated names keep working and warn with their replacement.

Each deprecated name has a row in `mpidl.compat.tables`. Its current definition opts in with
`@with_former_names` (classes) or `provide_former_names(__name__)` (modules). Programs that use only
current names pay one extra stack frame on calls whose arguments have changed.

Concepts and the modules that own them:

* Behaviors in which releases up to 0.7.0 differ: `differences.py`; for a script's checkpoints,
  `mpidl/launch/files/rules.py`.
"""

from mpidl.compat.names import (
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
