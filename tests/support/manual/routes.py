"""Copies the files of examples/routes."""

import shutil

from tests.paths import ROOT


def copy_files(terminal):
    shutil.copytree(ROOT / "examples/routes", terminal.folder, dirs_exist_ok=True)
