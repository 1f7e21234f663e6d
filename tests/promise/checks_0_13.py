"""The checks that the files of 0.13.0 add to those of `checks_0_12.py`."""

import hashlib
import os
import shutil
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

from mpidl.data.storage.hdf5 import open_file
from tests.promise.checks import command
from tests.promise.checks_0_10 import resume_marked, resume_without_defaults
from tests.promise.checks_0_12 import error_names_file, flip_bit

CELLS = "runs/cells raw/cells-3.sol"
STORED_FUNCTION = "--open runs/cells/code/open/readers.py:cells"
READ = 'env python -c "import sys, mpidl; mpidl.Reader(sys.argv[1])"'
MODELS = {"flame": "", "stall": "", "wing": "--input-dtype float32"}


def with_linear_errors(run, check, *arguments):
    result = check(run, *arguments)
    baselines = ((result.get("baselines") or {}).get("result") or {}).get("baselines", {})
    metrics = baselines.get("linear", {}).get("metrics", {})
    return result | {f"linear {name}": value for name, value in metrics.items()}


def predict_values(run, arguments):
    run(f"predict {arguments} --out predicted.h5 --overwrite")
    with open_file(Path("predicted.h5")) as file:
        return {name: np.ravel(values)[4:8].tolist() for name, values in file.items()}


def as_account(folder):
    """Return a context in which the account's settings are those of a folder."""
    return mock.patch.dict(os.environ, XDG_CONFIG_HOME=str(Path(folder).absolute()))


def with_consent(run, check, *arguments):
    shutil.copytree("consent", "account/mpidl/code")
    with as_account("account"):
        return with_linear_errors(run, check, *arguments)


def apply_stored_function(run):
    """The stored copies read a new file, although one of the originals has changed."""
    layout = Path("layout.py")
    layout.write_text(layout.read_text().replace("(name, float,", "(name, 'f4',"))
    result = predict_values(run, CELLS) | run(f"evaluate {CELLS}")
    result["shifted"] = predict_values(run, f"{CELLS} --arg shift=0 {STORED_FUNCTION}")["value"]
    run(f"predict {CELLS} --ids source --out predicted.csv")
    table = np.genfromtxt("predicted.csv", delimiter=",", names=True, dtype=None, encoding="utf8")
    return result | {f"column {name}": table[name][4:8].tolist() for name in ("step", "cell")}


def ask_for_consent(run):
    with as_account("another"):
        run(f"predict {CELLS} --out refused.h5", status=1)
        predict_values(run, f"{CELLS} {STORED_FUNCTION}")
        return predict_values(run, CELLS) | {"is refused at first": not Path("refused.h5").exists()}


def shard_like(run):
    for name in ("frame", "profiles"):
        run(f"shard raw/cells-3.sol --like data/{name} --out like/{name}")
    run("shard raw/rows.json --like data/package --open pandas:read_json --out like/package")
    run("shard raw/gauge.csv --like data/gauge --out like/gauge")
    return run("programs/read_data.py like")


def notice_damage(run):
    def warns(folder, status=0):
        return "manifest.sha256" in run(f"{READ} {folder}", status=status)["log"]

    result = {"an append of 0.12.0 is reported": warns("written/mixed")}
    manifest = Path("data/cells/manifest.json")
    manifest.write_text(manifest.read_text().replace('"kg/kg"', '"kg/km"'))
    result["a change is reported"] = warns(shutil.copytree(manifest.parent, "changed"), 1)
    Path("data/cells/manifest.sha256").unlink()
    result["it is reported without the file"] = warns(manifest.parent)
    shard = Path("data/energy/shard-00000.h5")
    with open_file(shard) as file:
        values = file["x"][40].tobytes()
    flip_bit(shard, shard.read_bytes().index(values) + 1)
    return result | {"a flipped bit is an error": error_names_file(run, shard.parent, shard)}


def resume_from_snapshots(run, ranks):
    """The name of the snapshots' folder follows from the run's path and its config.json."""
    folder = Path("runs/memory").resolve()
    identity = f"{folder} {(folder / 'config.json').stat().st_mtime_ns}"
    store = Path(f"node/mpidl-state-{hashlib.sha256(identity.encode()).hexdigest()[:16]}")
    shutil.copytree("snapshots", store)
    store.chmod(0o700)
    os.utime(store)
    for file in (*store.glob("step-00000008.*"), *folder.glob("checkpoints/*.h5")):
        file.unlink()  # it would give the same result
    return resume_marked(run, "memory", ranks=int(ranks), option="--auto-resume")


def train_after_break(run):
    result = run("env python programs/state_loop.py next loops/left")
    return result | {"warns of the break": "break" in result["log"]}


def run_solver(run, language, age):
    """Link new exports into a stored program, with the new or the stored declarations."""
    if language == "Fortran" and not shutil.which("gfortran"):
        pytest.skip("gfortran is not installed")
    Path("new").mkdir()
    for name, options in MODELS.items():
        run(f"export runs/{name} new/{name}.c {options}")
        run(f"env cc -O1 -c new/{name}.c -o new/{name}.o")
    folder = "new" if age == "new" else "exported"
    objects = " ".join(f"new/{name}.o" for name in MODELS)
    if language == "C":
        options = f"-std=c99 -Werror=incompatible-pointer-types -I {folder}"
        run(f"env cc {options} programs/solver.c {objects} -lm -o solver")
    else:
        modules = " ".join(f"{folder}/{name}_mod.f90" for name in MODELS)
        run(f"env gfortran {modules} programs/solver.f90 {objects} -o solver")
    return run("env ./solver")


def resuming(pattern, *arguments, check=resume_marked):
    return pattern, with_linear_errors, check, *arguments


CHECKS_OF_0_13 = [
    (r"0.13.0: data: read", command, "programs/read_data.py data runs/data"),
    (r"0.13.0: data: damaged files", notice_damage),
    (r"data: continue the writer's datasets", command, "env python programs/continue_written.py"),
    (r"open: shard like a dataset", with_consent, shard_like),
    (r"open: apply the stored function", with_consent, apply_stored_function),
    (r"open: ask for consent", ask_for_consent),
    (r"open: resume", with_consent, resume_marked, "cells"),
    (r"models: load and differentiate by name", command, "programs/load_models.py"),
    (r"log: evaluate", with_linear_errors, command, "evaluate runs/flame"),
    resuming(r"log: resume on 2 ranks", "flame", "", 2),
    resuming(r"log: resume the automatic choice", "automatic", check=resume_without_defaults),
    resuming(r"activation: resume (\w+)", r"\1"),
    resuming(r"quantiles: resume .*", "gaps", check=resume_without_defaults),
    (
        r"fit: a stored run of an xarray.Dataset",
        command,
        "env python programs/fit_again.py fitted stored",
    ),
    resuming(r"module: resume with several outputs .*", "outputs", "", 2),
    (r"module: predict several outputs", predict_values, "runs/outputs data/energy"),
    resuming(r"module: resume with real samples", "lookup"),
    (r"module: predict with lazy layers", predict_values, "runs/lookup data/sites"),
    resuming(r"snapshots: resume on (\d) .*", r"\1", check=resume_from_snapshots),
    (r"loops: new models with comm= .*", command, "env python programs/plain_loop.py new .", 2),
    (r"loops: connect stored models .*", command, "env python programs/plain_loop.py next", 2),
    (r"loops: State after a break", train_after_break),
    (r"export: (C|Fortran) with the (new|stored) (?:headers|modules)", run_solver, r"\1", r"\2"),
]
