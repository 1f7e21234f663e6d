"""Shortcuts for the Python processes of test jobs, which have this directory on PYTHONPATH.

Each module in `PATCHES` is patched when the process imports it. Nothing is imported early.
"""

import gc
import os
import sys
from importlib.machinery import PathFinder


def skip_curves(module):
    """Do not draw training.png unless TEST_CURVES is set: it takes half the time of a small job."""
    if not os.environ.get("TEST_CURVES"):
        module.plot_run = lambda *args, **options: None


def weaken_passphrases(module):
    """Derive keys quickly. Each key file records the scrypt parameters that it was written with."""
    module.SCRYPT_COST, module.SCRYPT_PARALLEL = 1 << 4, 1


def import_without_collections(execute, module):
    """Import a large library without the garbage collector, which takes a sixth of the time."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        execute(module)
    finally:
        if not gc.get_freeze_count():
            gc.freeze()
            gc.unfreeze()  # all objects are now in the oldest generation, which is rarely scanned
        if was_enabled:
            gc.enable()


IS_FORK = hasattr(sys, "is_warm_fork")
LARGE_LIBRARIES = set() if IS_FORK else {"torch", "torch._dynamo"}
PATCHES = {
    "mpidl.train.observers.metrics": skip_curves,
    "mpidl.security.identity.keystore": weaken_passphrases,
}


class PatchingFinder:
    """An import hook that applies `PATCHES`."""

    @staticmethod
    def find_spec(name, path, target=None):
        is_hooked = name in PATCHES or name in LARGE_LIBRARIES
        spec = PathFinder.find_spec(name, path) if is_hooked else None
        if spec is not None:
            execute = spec.loader.exec_module

            def execute_and_patch(module):
                if name in LARGE_LIBRARIES:
                    import_without_collections(execute, module)
                else:
                    execute(module)
                    PATCHES[name](module)

            spec.loader.exec_module = execute_and_patch
        return spec


def run_shadowed_module():
    """Run the next `sitecustomize` on the path, such as that of a coverage tool."""
    here = os.path.dirname(__file__)  # noqa: PTH120 (importing pathlib would slow every start)
    later = [folder for folder in sys.path[sys.path.index(here) :] if folder != here]
    if spec := PathFinder.find_spec(__name__, later):
        exec(spec.loader.get_code(__name__), {"__name__": __name__, "__file__": spec.origin})


def start_warm(servers):
    """Continue in a fork of a server, if one accepts this process; see tests/suite/warm."""
    folder = __file__.replace("jobs/startup/sitecustomize.py", "suite/warm")
    stub = {"__name__": "stub"}
    exec(PathFinder.find_spec("stub", [folder]).loader.get_code("stub"), stub)
    stub["continue_in_fork"](servers)


if "TEST_WARM_SCRIPTS" in os.environ and sys.argv[0].endswith(".py") and not IS_FORK:
    start_warm(os.environ["TEST_WARM_SCRIPTS"])
if "CLUSTER" not in os.environ:  # simulated hosts lose what they have not synced
    os.fsync = os.fstat  # as in tests/conftest.py
sys.meta_path.insert(0, PatchingFinder)
run_shadowed_module()
