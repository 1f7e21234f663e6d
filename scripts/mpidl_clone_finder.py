"""Keeps a folder named `mpidl`, such as the clone, from hiding an editable installation.

Python takes such a folder beside a program for a namespace package, before it tries the finder
that setuptools has installed. `setup.sh` copies this file into the environment, where a .pth file
imports it. Adding the clone to `sys.path` would also make `kernels` and `tests` importable, and
other libraries use these names.
"""

import sys
from importlib.machinery import ModuleSpec, PathFinder


class CloneFinder:
    """Prefers a regular package `mpidl` of a later finder to a namespace package."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Return the first spec of mpidl that has a source file."""
        if name == "mpidl":
            for finder in sys.meta_path[sys.meta_path.index(CloneFinder) + 1 :]:
                spec = finder.find_spec(name, None)
                if spec is not None and spec.origin is not None:
                    return spec
        return None


sys.meta_path.insert(sys.meta_path.index(PathFinder), CloneFinder)
