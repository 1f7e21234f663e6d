"""Gives the tests, and the processes that they start, the home directory of a new account."""

import atexit
import os
import shutil
import site
import tempfile
from pathlib import Path

MARKER = "TEST_ACCOUNT_IS_ISOLATED"
# Download and build caches outlive a test run. The cache of mpidl itself holds state, and does not.
CACHES = {
    "CUPY_CACHE_DIR": "cupy",
    "HF_HOME": "huggingface",
    "MPLCONFIGDIR": "matplotlib",
    "PIP_CACHE_DIR": "pip",
}


def isolate_account():
    """Point HOME to a temporary directory, unless a parent process has done so."""
    if MARKER in os.environ:
        return
    home = _create_home()
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    for variable, name in CACHES.items():
        os.environ.setdefault(variable, str(cache / name))
    os.environ.setdefault("PYTHONUSERBASE", site.getuserbase())  # of pip install --user
    for kind in ("CACHE", "CONFIG", "DATA", "STATE"):
        os.environ.pop(f"XDG_{kind}_HOME", None)
    os.environ |= {"HOME": str(home), MARKER: "1"}


def _create_home():
    """Return a new directory that is removed at exit. The ranks of one mpirun share it."""
    session = Path(os.environ.get("PMIX_SERVER_TMPDIR", ""))
    if session.name.startswith("ompi."):  # mpirun removes this directory
        (session / "mpidl-home").mkdir(exist_ok=True)
        return session / "mpidl-home"
    home = tempfile.mkdtemp(prefix="mpidl-home-")
    owner = os.getpid()
    atexit.register(lambda: os.getpid() == owner and shutil.rmtree(home, ignore_errors=True))
    return Path(home)
