"""Where the project's files are, for tests that read them."""

import os
import pwd
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[1]


def cache_folder(name: str) -> Path:
    """Return a folder for build results that are named by the hash of their inputs.

    It is in the home directory of the account, which tests do not redirect as they do $HOME, so
    that it outlives a test run; without a writable home it is in the temporary directory.
    """
    try:
        folder = Path(pwd.getpwuid(os.getuid()).pw_dir, ".cache", "mpidl", "tests", name)
        folder.mkdir(parents=True, exist_ok=True)
    except (KeyError, OSError):
        folder = Path(tempfile.gettempdir(), f"mpidl-tests-{os.getuid()}", name)
        folder.mkdir(parents=True, exist_ok=True)
    return folder
