"""The checks that the files of 0.12.0 add to those of `checks_0_11.py`."""

import os
import runpy
from pathlib import Path

from tests.promise.checks import command, weigh_by_position
from tests.promise.checks_0_10 import resume_asynchronous, resume_marked, resume_without_defaults
from tests.promise.stored import read_steps

LOOPS = "env python programs/pair_loops.py next"


def with_linear_error(run, check, *arguments):
    result = check(run, *arguments)
    linear = result["baselines"]["result"]["baselines"]["linear"]
    return result | {"linear rmse": linear["metrics"]["rmse"]}


def error_names_file(run, folder, path):
    code = f"import mpidl; reader = mpidl.Reader('{folder}'); reader.read([(0, len(reader))])"
    return path.name in run(f'env python -c "{code}"', status=1)["log"]


def flip_bit(path, position):
    """Change a file, but not its time."""
    time = path.stat().st_mtime_ns
    content = bytearray(path.read_bytes())
    content[position] ^= 1
    path.write_bytes(content)
    os.utime(path, ns=(time, time))


def damage_files(run):
    sweep_of = runpy.run_path("programs/simulation.py")["sweep_of"]
    result = {}
    for index in range(2):
        shard = Path(f"sources/sweep/shard-0000{index}.h5")
        position = shard.read_bytes().index(sweep_of(index)["u"][0].tobytes()) + 6
        flip_bit(shard, position)
        result[f"shard {index}"] = error_names_file(run, "place/kept/train", shard)
        flip_bit(shard, position)
    grids = Path("written/plain/mpidl-grids.bin")
    flip_bit(grids, grids.stat().st_size // 2)
    result["damaged grids"] = error_names_file(run, grids.parent, grids)
    grids.unlink()
    return result | {"missing grids": error_names_file(run, grids.parent, grids)}


def read_touched(run):
    for path in Path("sources/diverged").glob("shard-*"):
        path.touch()
    return run("programs/read_data.py place/stable")


def select_again(run):
    run("index sources/diverged --sel run=:1,3: --out again/stable")
    run("shard sources/sweep --isel sample=:4,7:9,20: --out again/ranges")
    return run("programs/read_data.py again")


def continue_loops(run, suffix, ranks):
    names = sorted(path.name + suffix for path in Path("loops").iterdir())
    return run(" ".join([LOOPS, *names]), ranks)


def restart_script(run):
    why = run("why launched/run")
    result = run("env mpidl launch --run-dir launched/run programs/plain_loop.py launched/loop")
    steps = [record["step"] for record in read_steps(Path("launched/run"))]
    return result | {"/why": why, "recorded steps": f"{steps[0]} to {steps[-1]}"}


def predict_arrays(run, name, data):
    import xarray

    run(f"predict runs/{name} data/{data} --out predicted.nc")
    arrays = xarray.load_dataset("predicted.nc", engine="h5netcdf", decode_timedelta=False)
    return {
        f"{key} {dict(values.sizes)}": weigh_by_position(values)
        for key, values in arrays.items()
        if values.dtype.kind == "f"
    }


CHECKS_OF_0_12 = [
    (r"writer: diverged run", command, "env python programs/diverged.py"),
    (r"data: damaged files", damage_files),
    (r"data: touched shards", read_touched),
    (r"data: select again", select_again),
    (r"loops: on 2 ranks", continue_loops, "", 2),
    (r"loops: on 3 ranks", command, f"{LOOPS} allreduce manual pending:zero", 3),
    (r"loops: with the all-reduce .*", continue_loops, ":allreduce", 1),
    (r"loops: launched script", restart_script),
    (r"staggered: predict", predict_arrays, "staggered", "staggered"),
    (r"staggered: resume .*", with_linear_error, resume_without_defaults, "staggered"),
    (r"linear path: evaluate", with_linear_error, command, "evaluate runs/field"),
    (r"linear path: resume (\w+)", with_linear_error, resume_marked, r"\1"),
    (r"index: resume", with_linear_error, resume_marked, "indexed"),
    (r"one pass: resume a built-in model on 2 ranks", resume_marked, "builtin", "", 2),
    (r"one pass: resume a built-in model on 1 rank", resume_without_defaults, "builtin"),
    (r"one pass: resume a module .*", with_linear_error, resume_without_defaults, "module", 2),
    (r"one pass: resume a custom step .*", resume_marked, "step", "", 2),
    (r"contiguous module: resume", resume_marked, "viewing"),
    (r"contiguous module: predict", predict_arrays, "viewing", "images"),
    (r"bursts: Hogwild!", resume_asynchronous, "bursts", 2),
]
