"""The versions, user code and variables that the start-up handshake compares between nodes.

`mpidl launch` compares them without MPI, so this module imports neither MPI nor NumPy.
"""

from __future__ import annotations

import hashlib
import os
import socket
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import mpidl
from mpidl.base.environment import VARIABLES
from mpidl.base.usercode.local import is_installed
from mpidl.errors import PlatformError, as_unicode

PYTORCH, MISSING = "the version of PyTorch", "missing"  # a name and a value of `describe_software`
_JOB_WIDE = [variable.name for variable in VARIABLES if variable.is_job_wide]


def read_job_variables() -> dict[str, bytes]:
    """Return the variables on which all ranks must agree; an unset one is empty."""
    return {name: os.fsencode(os.environ.get(name, "")) for name in _JOB_WIDE}


def adopt_job_variables(values: Mapping[str, bytes]) -> None:
    """Set this process's job-wide variables to rank 0's `values`."""
    for name, local in read_job_variables().items():
        if values.get(name, local) != local:
            os.environ[name] = os.fsdecode(values[name])


def find_loaded_code() -> dict[str, Path]:
    """Return the source files of the user's loaded modules, named alike on all nodes."""
    files = {}
    for name, module in list(sys.modules.items()):
        with suppress(OSError, TypeError, KeyError, AttributeError):  # no file; not a module
            path = Path(object.__getattribute__(module, "__dict__")["__file__"])
            if path.suffix == ".py" and not is_installed(path):
                files[f"{path.name} (module {name})"] = path
    return files


def describe_software(code: Mapping[str, Path]) -> dict[str, str]:
    """Return the versions of mpidl and PyTorch, and the checksum of each named source file."""
    from importlib import metadata

    software = {"the version of mpidl": mpidl.__version__, PYTORCH: MISSING}
    with suppress(metadata.PackageNotFoundError):  # CPU and GPU builds may be mixed
        software[PYTORCH] = metadata.version("torch").partition("+")[0]
    for name, path in code.items():
        label = as_unicode(f"the checksum of {name}")
        software[label] = MISSING
        with suppress(OSError):
            software[label] = hashlib.sha256(path.read_bytes()).hexdigest()[:12]
    return software


def explain_difference(name: str, expected: str, actual: str) -> PlatformError:
    """Return the error for an entry of `describe_software` that differs from rank 0's."""
    return PlatformError(
        f"{name} is {actual} on node {socket.gethostname()}, but {expected} on rank 0",
        remedy=f"this node runs {sys.executable} in {Path.cwd()}: give all nodes the same files "
        "and environment. The code may be on a node-local disk, or the launcher may not forward "
        "PATH (Open MPI: mpirun -x PATH)",
    )
