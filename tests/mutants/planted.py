"""Plant the faults of faults.toml in a copy of the tree, and run the core's tests on real ranks."""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import pytest

from tests.paths import ROOT

FAULTS = tomllib.loads(Path(__file__).with_name("faults.toml").read_text())


def patch_source(fault):
    text = (ROOT / fault["file"]).read_text()
    assert text.count(fault["old"]) == 1, f"{fault['file']} must have {fault['old']!r} once"
    return text.replace(fault["old"], fault["new"])


def copy_tree(tree):
    for path in ROOT.iterdir():
        if path.name in ("mpidl", "tests"):
            shutil.copytree(path, tree / path.name)
        elif not path.name.startswith(".") or path.name == ".venv":
            (tree / path.name).symlink_to(path)


def find_failure(tree, tests):
    """Return pytest's line on the first test that fails, or ""."""
    command = [sys.executable, "-m", "pytest", "-qx", "--tb=no", "-m", "core", *tests]
    variables = os.environ | {"PYTHONPATH": str(tree), "PYTHONDONTWRITEBYTECODE": "1"}
    done = subprocess.run(command, cwd=tree, env=variables, capture_output=True, text=True)
    if done.returncode in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
        return ""
    failures = [line for line in done.stdout.splitlines() if line.startswith("FAILED")]
    assert failures, f"the tests have not run:\n{done.stdout}{done.stderr}"
    return failures[0]


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.mutants.planted", description=__doc__)
    parser.add_argument("names", nargs="*", default=list(FAULTS), help="faults (default: all)")
    faults = {name: FAULTS[name] for name in parser.parse_args().names}
    survivors = 0
    with tempfile.TemporaryDirectory() as folder:
        tree = Path(folder)
        copy_tree(tree)
        paths = sorted({path for fault in faults.values() for path in fault["tests"]})
        if failure := find_failure(tree, paths):
            sys.exit(f"the tests must pass without a fault: {failure}")
        for name, fault in faults.items():
            (tree / fault["file"]).write_text(patch_source(fault))
            failure = find_failure(tree, fault["tests"])
            shutil.copy2(ROOT / fault["file"], tree / fault["file"])
            survivors += not failure
            print(f"{name}: {failure or 'survived'}", flush=True)
    print(f"{len(faults) - survivors} of {len(faults)} faults were detected")
    sys.exit(bool(survivors))


if __name__ == "__main__":
    main()
