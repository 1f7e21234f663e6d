"""The checks that the files of 0.10.0 add to those of `checks.py`."""

import re
import shutil
from pathlib import Path

import numpy as np

from tests.promise.checks import command, predict_column, train, weigh_by_position
from tests.promise.checks_0_9 import load_maps, run_copied_script

SLURM = "bash programs/with_slurm.sh"


def resume_marked(run, name, settings="", ranks=1, option="--resume"):
    """A run that starts over loses the marked record."""
    log = Path(f"runs/{name}/metrics.jsonl")
    log.write_text(re.sub(r"^\{", '{"marked": 1, ', log.read_text()))
    result = train(run, f"configs/{name}.toml {option}", settings, ranks)
    has_continued = "marked" in log.read_text() and not any(log.parent.rglob("interrupted-*"))
    return result | {"has continued": has_continued}


def resume_without_defaults(run, name, ranks=1):
    path = Path(f"configs/{name}.toml")
    path.write_text(re.sub(r'defaults = "[\d.]+"', "", path.read_text()))
    return resume_marked(run, name, ranks=ranks)


def resume_asynchronous(run, name, ranks):
    """The all-reduce shows the stored state exactly, whereas the run's strategy depends on time."""
    saved = run(f"evaluate runs/{name}")["loss"]
    shutil.copytree(f"runs/{name}", "exact")
    exact = train(
        run, f"configs/{name}.toml --resume", "sync.strategy=allreduce train.output=exact"
    )
    result = resume_marked(run, name, ranks=ranks)
    learns = result["loss"] < saved
    return result | {"saved loss": saved, "learns": learns, "loss with allreduce": exact["loss"]}


def predict_values(run, name, data):
    import xarray

    run(f"predict runs/{name} {data} --out predicted.nc --overwrite")
    arrays = xarray.load_dataset("predicted.nc", engine="h5netcdf", decode_timedelta=False)
    return next(arrays[name] for name in arrays if name.startswith("value"))


def describe_values(values):
    axes = [name for name in values.dims[1:] if name in values.coords]
    return {name: str(values[name].values.tolist()) for name in axes} | {
        "sizes": str(dict(values.sizes)),
        "value": weigh_by_position(values),
        "units": values.attrs.get("units"),
    }


def predict_flow(run):
    values = predict_values(run, "flow", "place/flow")
    return describe_values(values) | {"height": weigh_by_position(values.height)}


def predict_stations(run):
    stored = predict_values(run, "stations", "data/stations")
    shuffled = predict_values(run, "stations", "raw/shuffled.nc")
    return describe_values(shuffled) | {
        "equal": np.allclose(shuffled.sel(station=stored.station), stored[:12], atol=1e-3),
        "mapping": stored.attrs.get("grid_mapping"),
    }


def predict_times(run, name, data):
    times = predict_values(run, name, data).source_time.values[:7]
    return {"times": str([str(time)[:16] for time in times])}


def shard_with_other_columns(run):
    run("shard raw/table.csv --read raw/plan.toml --missing mean --out again/plan")
    run("shard raw/table.csv --like data/table --out again/like")
    run("shard written/parts-shared --sel component=v, --out again/selected")
    return run("programs/read_data.py again")


def continue_written(run, arguments, ranks):
    return run(f"env python programs/continue_written.py {arguments}", int(ranks))


def damage_journal(run):
    folder = Path("unfinished/parts-journals")
    path = max(folder.glob(".writing/journal-*"), key=lambda path: path.stat().st_size)
    content = bytearray(path.read_bytes())
    content[40] ^= 1
    path.write_bytes(content)
    code = f"import mpidl.data\nwith mpidl.data.ShardWriter('{folder}', append=True): pass"
    return {"names the file": path.name in run(f'env python -c "{code}"', status=1)["log"]}


def finish_prediction(run):
    arguments = "models/classes.h5 written/rows-appended"
    result = run(f"predict {arguments} --batch-size 2 --out jobs/classes.nc")
    value = weigh_by_position(load_maps("jobs/classes.nc", "probability"))
    whole = predict_column(run, arguments, "probability")["probability"]
    left_over = len(list(Path("jobs").glob("*.nc.*")))
    return result | {
        "value": value,
        "equal": np.isclose(value, whole, 1e-3),
        "left over": left_over,
    }


def list_job(run, name, variable=""):
    (job,) = run(f"env JOB_STATE=PENDING {variable} {SLURM} {name} mpidl jobs --json")["jobs"]
    state = f"{job['job']} {job['state']['phase']}"
    return {"/keys": job, "waiting": state, "job": f"{state} {Path(job['folder']).name}"}


def finish_job(run, name, variable=""):
    listed = list_job(run, name, variable)
    return run(f"env FIRST_ATTEMPT=1 SLURM_RESTART_COUNT=1 {SLURM} {name} --job") | listed


def continue_job(run):
    variables = "CALLS=calls JOB_CLUSTER=west SBATCH_ACCOUNT=other"
    run(f"env {variables} {SLURM} train mpidl jobs 41 --continue")
    (call,) = re.findall(r"^sbatch .*", Path("calls").read_text(), re.M)
    return {"has the account": "typed" in call, "cluster": re.findall("east,west|west", call)[-1]}


LOOPS = "env python programs/fleet_loops.py next"
CHECKS_OF_0_10 = [
    (r"writer: (\w+ \w+) on (\d) .*", continue_written, r"\1", r"\2"),
    (r"writer: damaged journal", damage_journal),
    (r"writer: description .*", predict_flow),
    (r"data: read", command, "programs/read_data.py data place"),
    (r"data: plans .*", shard_with_other_columns),
    (r"models: load .*", command, "env python programs/load_models.py"),
    (r"models: evaluate .*", command, "evaluate models/flow.h5 written/parts-shared"),
    (r"models: predict .*", predict_column, "models/own.h5 raw/energy.npz", "value"),
    (r"models: unfinished prediction", finish_prediction),
    (r"fleet: loops .*", command, f"{LOOPS} own undescribed named zero hogwild async_gossip", 2),
    (r"fleet: servers .*", command, f"{LOOPS} parameter_server one_sided_server", 3),
    (r"asynchronous: (\w+_server)", resume_asynchronous, r"\1", 3),
    (r"asynchronous: (\w+)", resume_asynchronous, r"\1", 2),
    (r"predict: columns .*", predict_column, "runs/weighted raw/reordered.csv", "score"),
    (r"predict: recorded call.*", predict_column, "runs/series raw/series.npz", "value"),
    (r"predict: aligned stations", predict_stations),
    (r"predict: forecast .*", predict_times, "shop", "raw/gap.csv"),
    (r"predict: months .*", predict_times, "months", "raw/months.nc"),
    (r"resume: (\w+)", resume_marked, r"\1"),
    (r"resume: float64 .*", resume_marked, "double", "", 2),
    (r"resume: stations .*", resume_without_defaults, "stations"),
    (r"resume: automatically .*", resume_marked, "fragile", "", 1, "--auto-resume"),
    (r"job: requeued run .*", finish_job, "train", "JOB_CLUSTER=west"),
    (r"job: requeued simulation", finish_job, "program"),
    (r"job: unconfirmed", list_job, "unconfirmed"),
    (r"job: continue .*", continue_job),
    (r"job: copy of train.sbatch", run_copied_script, "train"),
]
