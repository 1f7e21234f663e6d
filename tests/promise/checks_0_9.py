"""The checks that the files of 0.9.0 add to those of `checks.py`."""

import re
from pathlib import Path

import numpy as np

from tests.jobs.helpers import finish, start
from tests.promise.checks import (
    command,
    finish_fields,
    finish_submitted,
    flip_a_bit,
    predict_column,
    read_records,
    resume,
    start_from,
    train,
    weigh_by_position,
)


def load_maps(path, name="value_t"):
    import xarray

    return xarray.load_dataset(path, engine="h5netcdf", decode_timedelta=False)[name]


def predict_file(run, model, file, name="value_t"):
    run(f"predict {model} place/{file}.nc --out {file}.nc")
    return load_maps(f"{file}.nc", name)


def describe_maps(values):
    result = {"sizes": str(dict(values.sizes)), "value": weigh_by_position(values)}
    for name in {"initial_time", "valid_time"}.intersection(values.coords):
        result[name] = str(values[name].values.ravel()[-1].astype("M8[h]"))
    return result | {name: str(values[name].values.tolist()) for name in values.dims[1:]}


def predict_turned(run):
    new, turned = (predict_file(run, "finished/weather", file) for file in ("new", "turned"))
    same = turned.assign_coords(lon=turned.lon % 360)
    same = same.sel(level=new.level, lat=new.lat, lon=new.lon % 360)
    return describe_maps(turned) | {"equal": np.allclose(same, new, atol=1e-3)}


def predict_swapped(run):
    wind, swapped = (predict_file(run, "runs/pairs", f, "value_v") for f in ("wind", "swapped"))
    return describe_maps(wind) | {
        "lat": weigh_by_position(wind.lat),
        "height": float(wind.height),
        "equal": np.allclose(swapped, wind[:6], atol=1e-3),
    }


def shard_turned(run):
    run("shard place/turned.nc --like data/weather/train --out again")
    return run("programs/read_data.py again")


def warn_of_ranges(run):
    result = predict_column(run, "finished/table raw/table.csv", "probability")
    for key, name in {"warns in range": "table", "warns": "far"}.items():
        result[key] = "'c'" in run(f"predict finished/table raw/{name}.csv --out {name}.h5")["log"]
    return result


def describe_verdict(row):
    result = row["baselines"]["result"]
    low, high = result["baselines"][result["against"]]["interval"]
    return row | result | {"/baselines": result["baselines"], "low": low, "high": high}


def list_run(run, name):
    (row,) = run(f"runs finished/{name}")["runs"]
    changes = map("{setting} at {step}: {before} to {after}".format_map, row.get("changes", ()))
    return describe_verdict(row) | {"changes": str(list(changes))}


def report_leak(run):
    run("report finished/leaky --out leaky.html")
    return list_run(run, "leaky") | {"names the leak": "x[3]" in Path("leaky.html").read_text()}


def compare_again(run):
    Path("finished/sales/comparison.bin").unlink()
    return describe_verdict(resume(run, "sales", "train.output=finished/sales", 1))


def start_on_turned(run, name):
    settings = "train.epochs=1 data.train=data/turned data.validation=data/turned"
    result = start_from(run, "weather", f"exports/{name}", settings)
    return result | {"names the axis": "'lat'" in result["log"]}


def finish_forecast(run):
    line = "predict finished/weather data/turned --batch-size 1 --output forecast:3"
    return finish_fields(run, line, "forecast.nc") | describe_maps(load_maps("jobs/forecast.nc"))


def resume_without_defaults(run):
    path = Path("configs/weather.toml")
    path.write_text(path.read_text().replace('defaults = "0.9"', ""))
    return resume(run, "weather", ranks=1)


def resume_skips(run):
    result = resume(run, "skips", ranks=1)
    rows = [row for row in read_records("runs/skips/metrics.jsonl") if "skipped_steps" in row]
    return result | {"skipped": str(rows[-1]["skipped_steps"])}


def resume_provisional(run):
    """A new release is no change of the settings."""
    result = train(run, "configs/fragile.toml --auto-resume")
    assert "resuming at step 5" in result["log"]
    return result


def start_beside_provisional(run):
    stored = Path("runs/fragile/checkpoints/step-00000005.h5").read_bytes()
    result = train(run, "configs/fragile.toml")
    return result | {"kept": stored in map(Path.read_bytes, Path("runs/fragile").rglob("*.h5"))}


def resume_toolkit(run):
    job = finish(start(2, "env", "-C", "toolkit", "python", "train.py"))
    assert job.status == 0, job.err
    losses = dict(re.findall(r"epoch (\d+): loss (\S+)", job.out))
    return {
        "epochs": str(list(losses)),
        "1000 times the loss of epoch 2": 1e3 * float(losses["2"]),
        "has learned": float(losses["20"]) < 1e-3,
    }


def resume_state(run):
    result = run("env MPIDL_ACCEPT_RESTART=1 python programs/state_loop.py loop 0.3")
    return result | {"names the edit": "0.3" in result["log"]}


def run_copied_script(run, records=""):
    Path("venv/bin").mkdir(parents=True)
    Path("venv/bin/activate").touch()
    job = "MPIDL_VENV=venv SLURM_JOB_ID=42 SLURM_JOB_NUM_NODES=1 SLURM_NTASKS=1 MPIRUN=mpirun"
    return run(
        f"env {job} bash programs/with_slurm.sh {records} bash train.sbatch configs/job.toml"
    )


CHECKS_OF_0_9 = [
    (r"damaged block", flip_a_bit, "shared", "written/shared/*.h5", "x", 5000, "--overwrite"),
    (r"grid of a run in predict", predict_turned),
    (r"grid of a run in evaluate", command, "evaluate finished/weather --data data/turned"),
    (r"grid of a dataset", shard_turned),
    (r"text, scalar and 2-D coordinates", predict_swapped),
    (r"ranges and automatic transforms", warn_of_ranges),
    (r"verdict and changes of (\w+)", list_run, r"\1"),
    (r"verdict and leak", report_leak),
    (r"quantized model", command, "evaluate exports/quantized.h5"),
    (r"export with transforms", start_from, "table", "exports/table", "train.epochs=1"),
    (r"export with a grid: (\w+)", start_on_turned, r"\1"),
    (r"0.9.0: job of a forecast", finish_forecast),
    (r"resume weather without its defaults", resume_without_defaults),
    (r"resume with skipped updates", resume_skips),
    (r"resume a finished run with errors.bin", compare_again),
    (r"resume before the first validation", resume_provisional),
    (r"new run beside that checkpoint", start_beside_provisional),
    (r"resume the toolkit's loop", resume_toolkit),
    (r"resume State with an edited rate", resume_state),
    (r"0.9.0: submitted job", finish_submitted, "FIRST_ATTEMPT"),
    (r"copy of train.sbatch", run_copied_script),
]
