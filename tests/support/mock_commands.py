"""Writes the executables that replace commands in tests."""

import shlex
import sys

# `env -S` honors quotes, so the path of the interpreter may contain spaces.
PYTHON_SHEBANG = f"#!/usr/bin/env -S {shlex.quote(sys.executable)} -SE\n"


def executable(path, text):
    path.write_text(text)
    path.chmod(0o755)
