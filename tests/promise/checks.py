"""What each named check of `releases/RELEASE.json` does among the files of its release.

A check takes `run` (see `test_releases.py`), and returns at least the recorded keys.
"""

import json
import os
import re
import shutil
import subprocess
from http.client import HTTPConnection
from pathlib import Path

import numpy as np

from mpidl.data.storage.hdf5 import open_file
from tests.jobs.helpers import LIMIT, environment

GREEDY = "--max-tokens 3 --temperature 0"
REQUESTS = {  # the body for each last part of a route
    "infer": {"inputs": [{"name": "x", "shape": [1, 5], "datatype": "FP32", "data": [*range(5)]}]},
    "generate": {"text_input": "the quick ", "parameters": {"max_tokens": 4, "temperature": 0}},
    "generate_stream": {"text_input": "the quick ", "parameters": {"max_tokens": 4, "seed": 1}},
    "index": {},
    "load": {},
    "unload": {},
}


def read_records(path):
    return [json.loads(line) for line in Path(path).read_text().splitlines()]


def read_weights(path):
    from safetensors.numpy import load_file

    return load_file(path)


def weigh_by_position(values, power=2):
    values = np.asarray(values, "f8").ravel()
    return float(np.mean(values**power * np.cos(np.arange(values.size)) ** 2))


def summarize(arrays, power=2):
    summary = {}
    for name, array in arrays.items():
        summary[f"{name} shape"] = [*array.shape]
        summary[f"{name} mean square"] = float(np.mean(array.astype("f8") ** 2))
        summary[f"{name} by place"] = weigh_by_position(array, power)
    return summary


def command(run, line, ranks=1):
    return run(line, ranks)


def look(run, folder):
    (part,) = run(f"look {folder}")["parts"]
    fields = part["fields"].items()
    return part | {name: "{dtype}{shape} {role}".format(**field) for name, field in fields}


def find_fitted_data(name, split):
    """Return the dataset of a run of `mpidl.fit`, which 0.3.0 named by an absolute path."""
    return re.search(rf'(runs/data/\w+/{split})"', Path(f"runs/{name}/run.toml").read_text())[1]


def evaluate_fitted(run, name):
    return run(f"evaluate runs/{name} --data {find_fitted_data(name, 'test')}")


def predict_arrays(run, arguments, ranks=1, power=1):
    run(f"predict {arguments} --out predicted.h5", ranks)
    with open_file(Path("predicted.h5")) as file:
        return summarize({k: v[...] for k, v in file.items() if v.dtype.kind in "biuf"}, power)


def predict_rows(run, arguments, column="probability"):
    run(f"predict {arguments} --out predicted.jsonl")
    rows = read_records("predicted.jsonl")
    values = weigh_by_position([row[column] for row in rows])
    return {"rows": len(rows), "columns": " ".join(rows[0]), "/columns": rows[0], column: values}


def predict_sources(run, arguments, column):
    result = predict_rows(run, f"{arguments} --ids source", column)
    rows = read_records("predicted.jsonl")
    for key in (key for key in rows[0] if key.startswith("source_")):
        result[key] = "|".join(Path(str(row[key])).name for row in rows[1::7])
    return result | {"rows": str(len(rows))}


def predict_maps(run):
    import xarray

    run("predict runs/maps data/forecast --out maps.nc")
    with xarray.open_dataset("maps.nc", engine="h5netcdf") as maps:
        return {
            "dims": str(maps["value"].dims),
            "value": weigh_by_position(maps["value"] - 280),
            "lat": weigh_by_position(maps["lat"]),
            "last time": str(maps["source_time"].values[-1])[:13],
        }


def predict_table(run, options=""):
    run(f"predict runs/orders raw/orders-new.csv {options} --out predicted.csv")
    header, *rows = Path("predicted.csv").read_text().splitlines()
    return {"header": header, "rows": len(rows)}


def predict_labels(run):
    run("predict old_runs/cnn/checkpoints/step-00000038.h5 raw/img_test.npz --out new.npz")
    with np.load("new.npz") as new, np.load("old_out/cnn.npz") as old:
        return {"changed": int((new["label"] != old["label"]).sum())}


def shard_again(run, name, options):
    run(f"shard {options} --out again")
    return look(run, "again") | run(f"evaluate runs/{name} --data again")


def train(run, arguments, settings="", ranks=1):
    result = run(" --set ".join([f"train {arguments}", *settings.split()]), ranks)
    return result | {"step": Path(result["checkpoint"]).name}


def start_from(run, name, weights, settings=""):
    settings += f" model.weights={weights}.safetensors optim.lr=1e-9 train.output=again"
    return train(run, f"configs/{name}.toml", settings)


def resume(run, name, settings="", ranks=2):
    return train(run, f"configs/{name}.toml --resume", settings, int(ranks))


def extend(run, name, steps=0, ranks=2):
    return resume(run, name, f"train.epochs=3 train.max_steps={steps}", ranks)


def extend_ended(run):
    """Continue a run whose last step was its best one."""
    shutil.copytree("runs/ended", "stored")
    result = {"best": run("evaluate runs/ended")["loss"]}
    resume(run, "ended", "train.max_steps=10 optim.lr=3", 1)
    result["best before it"] = run("evaluate runs/ended")["loss"]
    shutil.rmtree("runs/ended")
    Path("stored").rename("runs/ended")
    return result | resume(run, "ended", ranks=1)


def extend_fitted(run, *moved):
    paths = " ".join(f"data.{split}={find_fitted_data('fit-arrays', split)}" for split in moved)
    return train(run, "runs/fit-arrays/run.toml --resume", f"train.epochs=3 {paths}", 2)


def extend_callbacks(run):
    result = extend(run, "custom")
    text = Path("runs/custom/metrics.jsonl").read_text()
    return result | {k: float(v) for k, v in re.findall(r'"(counted_\w+)": ?([\d.]+)', text)}


def extend_frozen(run):
    result = extend(run, "frozen", 23)
    run(f"export {result['checkpoint']} frozen.safetensors")
    new, old = map(read_weights, ("frozen.safetensors", "cnn.safetensors"))
    return result | {
        "unchanged": " ".join(n for n in sorted(new) if np.array_equal(new[n], old[n]))
    }


def flip_a_bit(run, name, pattern, field, offset=5000, start="--resume"):
    path = max(Path().glob(pattern))
    with open_file(path) as file:
        offset += file[field].id.get_offset()
    content = bytearray(path.read_bytes())
    content[offset] ^= 1
    mtime = path.stat().st_mtime_ns
    path.write_bytes(content)
    os.utime(path, ns=(mtime, mtime))
    log = run(f"train configs/{name}.toml {start}", status=1)["log"]
    return {"names the file": path.name in log}


def export(run, name, options=""):
    run(f"export runs/{name} exported.safetensors {options}")
    return summarize(read_weights("exported.safetensors"))


def export_merged(run):
    run("export runs/chat again --merge")
    new, old = map(read_weights, ("again/model.safetensors", "merged/model.safetensors"))
    is_equal = new.keys() == old.keys() and all(np.allclose(new[n], old[n], atol=1e-5) for n in old)
    return {"equal": is_equal, "/files": [path.name for path in Path("again").iterdir()]}


def report(run, folder):
    run(f"report {folder} --out page.html")
    return {"report": Path("page.html").exists()}


def trace(run):
    train(run, "configs/traced.toml", "train.output=runs/traced-again train.max_steps=6", 2)
    result = report(run, "runs/traced")
    for path in Path("runs").glob("*/trace-2-4.pftrace"):
        content = path.read_bytes()
        result[path.parent.name] = (
            content[0] == 10 and b"rank 0" in content and b"rank 1" in content
        )
    return result


def compare_runs(run):
    return {"runs": len(run("runs runs/zero runs/lamb")["runs"])}


def inspect_launch(run):
    views = {"/top": run("top launched/ddp --once"), "/why": run("why launched/ddp")}
    return views | report(run, "launched/ddp")


def request(port, route):
    """Return the keys of a JSON response, or else the status."""
    body = REQUESTS.get(route.rpartition("/")[2])
    headers = {"Authorization": f"Bearer {Path('here.token').read_text().strip()}"}
    connection = HTTPConnection("127.0.0.1", port, timeout=LIMIT)
    if body is None:
        connection.request("GET", route, headers=headers)
    else:
        connection.request("POST", route, json.dumps(body), headers)
    with connection.getresponse() as response:
        content = response.read()
    connection.close()
    assert response.status == 200, route
    return json.loads(content) if content.startswith(b"{") else {}


def serve(run):
    line = "mpidl serve models.toml --http-port 0 --grpc-port 0 --endpoint here.json"
    with subprocess.Popen(line.split(), env=environment()) as server:
        try:
            result = run(f"query here.json --model cnn --input raw/images.npz --wait {LIMIT}")
            port = json.loads(Path("here.json").read_text())["http_port"]
            for route, recorded in run.expected.items():
                if route.startswith("/"):
                    content = request(port, route)
                    result[route] = content if isinstance(recorded, list) else 200
        finally:
            server.terminate()
    return result | {"label sum": sum(result["outputs"]["label"]), "exit": server.returncode}


def generate(run, name, prompts):
    run(f"generate runs/{name} --prompts raw/{prompts} {GREEDY} --out replies.jsonl")
    rows = read_records("replies.jsonl")[:8]
    return {key: "|".join(row[key] for row in rows) for key in ("prompt", "text")}


def finish_records(run, suffix):
    why = run("why jobs/records.jsonl") if suffix == "csv" else {}
    run(f"predict own.py:Letters raw/records.{suffix} --batch-size 8 --out jobs/records.jsonl")
    rows = read_records("jobs/records.jsonl")
    rows = [row | {"text": bytes(int(2 * code) for code in row["codes"]).decode()} for row in rows]
    if suffix == "csv":
        form = "{id},{doc_id},{text}"
        lines = Path("raw/records.csv").read_text().splitlines()[1:]
    else:
        form = "{id!r},{text}"
        lines = list(map(form.format_map, read_records("raw/records.jsonl")))
    return {
        "/why": why,
        "left over": len(list(Path("jobs").glob("records.jsonl.*"))),
        "kept rows": str(sum(row["first"] for row in rows)),
        "correct": lines == list(map(form.format_map, rows)),
    }


def finish_replies(run, model, template=""):
    option = f"--template 'prompt={template}'" if template else ""
    run(f"generate {model} {option} --prompts raw/prompts.jsonl {GREEDY} --out jobs/replies.jsonl")
    rows = read_records("jobs/replies.jsonl")
    prompts = [(row["id"], template.format_map(row)) for row in read_records("raw/prompts.jsonl")]
    return {
        "left over": len(list(Path("jobs").glob("replies.jsonl.*"))),
        "ids": [row["id"] for row in rows] == list(range(150)),
        "prompts": prompts == [(row["id"], row.get("prompt")) for row in rows],
        "texts": "|".join(row["text"] for row in rows[9::20]),
    }


def finish_kept_replies(run):
    """Finish a job that would need more passes without its kept answers."""
    options = "--prompts raw/prompts.jsonl --max-tokens 4 --temperature 0 --batch-size 4"
    line = f"env python programs/count_passes.py 0 generate runs/tuned {options} --out"
    resumed, whole = (run(f"{line} {out}")["passes"] for out in ("jobs/replies.jsonl", "all.jsonl"))
    rows = read_records("jobs/replies.jsonl")
    return {
        "left over": len(list(Path("jobs").glob("replies.jsonl.*"))),
        "keeps answers": resumed < 0.8 * whole,
        "equal": rows == read_records("all.jsonl"),
        "texts": "|".join(row["text"] for row in rows[::5]),
    }


def finish_maps(run):
    import xarray

    run("predict own.py:Warmer data/days --batch-size 8 --out jobs/days.nc")
    maps, days = (xarray.load_dataset(f"{f}/days.nc", engine="h5netcdf") for f in ("jobs", "raw"))
    return {
        "left over": len(list(Path("jobs").glob("days.nc.*"))),
        "correct": np.array_equal(maps["value"], days["t2m"] + 1),
        "times": np.array_equal(maps["source_time"], days["time"]),
        "kept rows": str(int(maps["first"].sum())),
        "dims": str(maps["value"].dims),
    }


def finish_submitted(run, variable="SELF"):
    """List a requeued job, run its stored job script, and list it again."""

    def describe(job):
        return f"{job['job']} {job['state']['phase']} {job['progress']['step']}"

    slurm = "bash programs/with_slurm.sh"
    (waiting,) = run(f"env JOB_STATE=PENDING {slurm} mpidl jobs --json")["jobs"]
    result = run(f"env {variable}=1 SLURM_RESTART_COUNT=1 {slurm} --job")
    (ended,) = run(f"env {slurm} mpidl jobs --json")["jobs"]
    return result | {"/keys": waiting, "waiting": describe(waiting), "ended": describe(ended)}


def finish_arrays(run):
    result = run("predict runs/blocks own.py:Many --metrics --out jobs/arrays.h5")
    with open_file(Path("jobs/arrays.h5")) as file:
        return result | {"probability": weigh_by_position(file["probability"])}


def restart(run, line, ranks=1):
    result = run(line, ranks)
    metrics = [row for path in Path().glob("launched/ddp/*.jsonl") for row in read_records(path)]
    return result | {
        "records": sum(row["kind"] != "step" and "loss" in row for row in metrics),
        "matches": bool(re.search(r"weights[^;\n]* match", result["log"])),
        "order matches": "order matches" in result["log"],
        "loses state": "NOT restored" in result["log"],
    }


def list_baselines(result):
    scores = result.get("baselines", {}).get("scores", {})
    return {name: each.get("rmse", each.get("macro_f1")) for name, each in scores.items()}


def evaluate_baselines(run, arguments):
    result = run(f"evaluate {arguments}")
    return result | list_baselines(result)


def read_outcome(run):
    """Test the contents of the result files, since a reader ignores those that it cannot decode."""
    (row,) = run("runs finished/weather")["runs"]
    run("report finished/weather --out with.html")
    Path("finished/weather/pictures.bin").unlink()
    run("report finished/weather --out without.html")
    has_pictures = Path("with.html").stat().st_size > Path("without.html").stat().st_size + 500
    return row["baselines"] | list_baselines(row) | {"has pictures": has_pictures}


def predict_column(run, arguments, column):
    result = predict_rows(run, arguments, column)
    return result | {"rows": str(result["rows"])}


def read_temperature(path):
    import xarray

    values = xarray.load_dataset(path, engine="h5netcdf", decode_timedelta=False)["value_t"]
    return {name: str(values[name].values.tolist()) for name in values.dims[1:]} | {
        "sizes": str(dict(values.sizes)),
        "masked": str(int(values.isnull().sum())),
        "value": weigh_by_position(values.fillna(0)),
    }


def predict_selection(run):
    run("predict finished/weather place/b.nc --out maps.nc")
    return read_temperature("maps.nc")


def shard_selection(run):
    run("shard place/b.nc --like place/weather/train --out again")
    return evaluate_baselines(run, "finished/weather --data again")


def finish_fields(run, line, name):
    """Finish a prediction, and compare it with an uninterrupted one."""
    result = run(f"{line} --json --out jobs/{name}")
    if passes := run(f"{line} --out {name}").get("passes"):
        result["keeps results"] = result["passes"] < passes
    with open_file(Path("jobs", name)) as resumed, open_file(Path(name)) as whole:
        pairs = [(resumed[key], whole[key]) for key in resumed if key.startswith("value")]
        result["equal"] = all(np.allclose(*pair, atol=1e-3, equal_nan=True) for pair in pairs)
        if name.endswith(".h5"):
            result["value"] = weigh_by_position(resumed["value"])
    if name.endswith(".nc"):
        result |= read_temperature(f"jobs/{name}")
    return result | {"left over": len(list(Path("jobs").glob(f"{name}.*")))}


def resume_on_nodes(run, name):
    """The checkpoint's defaults apply, although the settings have lost that line."""
    path = Path(f"configs/{name}.toml")
    path.write_text(path.read_text().replace('defaults = "0.8"', ""))
    result = run(f"env python programs/two_nodes.py train {path} --resume --json", 4)
    assert "on 2 node(s)" in result["log"]
    return result | {"step": Path(result["checkpoint"]).name}


def query_stored_endpoint(run):
    """The stored file, with the address of a new server, needs that server's instance id too."""
    line = "mpidl serve finished/table --http-port 0 --grpc-port 0 --endpoint live.json"
    options = "--input raw/table.csv --output answers.npz --overwrite"
    with subprocess.Popen(line.split(), env=environment()) as server:
        try:
            run(f"query live.json {options} --wait {LIMIT}")
            live = json.loads(Path("live.json").read_text())
            stored = json.loads(Path("endpoint.json").read_text())
            stored |= {
                key: live[key] for key in ("host", "http_port", "grpc_port", "pid", "token_file")
            }
            for status, instance in enumerate([live["instance"], stored["instance"]]):
                Path("endpoint.json").write_text(json.dumps(stored | {"instance": instance}))
                run(f"query endpoint.json {options}", status=status)
        finally:
            server.terminate()
    return {"/keys": live, "probability": weigh_by_position(np.load("answers.npz")["probability"])}


WEATHER = "predict finished/weather data/weather --batch-size 1"
SCANS = "env python programs/count_passes.py predict runs/scans data/scans"
LAUNCH = "env mpidl launch --run-dir launched"
SCRIPT = "--checkpoints script/out/*.pt --restart-args {checkpoint} programs/own_checkpoints.py"
SWEEP = (
    "--checkpoints script/out/*/*.pt --restart-args {checkpoint} programs/own_checkpoints.py "
    "script/out/0.05 0.05"
)
ORDERS = "raw/orders.csv --missing mean"
ADAM = "optim.name=adam optim.lr=0.002"
# A pattern for the end of "RELEASE: NAME", the function, and its arguments. The first match wins.
CHECKS = [
    (r"selection of a run .*", predict_selection),
    (r"selection of a dataset", shard_selection),
    (r"transforms of a table .*", predict_column, "finished/table raw/table.csv", "probability"),
    (r"transforms of a series .*", predict_column, "runs/gauge raw/gauge.csv", "value"),
    (r"permuted label .*", predict_column, "runs/pairs place/coarse.nc", "value"),
    (r"quantized model with transforms", evaluate_baselines, "quantized.h5"),
    (r"baselines of a table", evaluate_baselines, "finished/table"),
    (r"comparison and pictures", read_outcome),
    (r"job of variables", finish_fields, f"{WEATHER} --metrics", "variables.nc"),
    (r"job of a forecast", finish_fields, f"{WEATHER} --output forecast:3", "forecast.nc"),
    (r"job of tiles", finish_fields, SCANS, "scans.h5"),
    (r"resume (\w+) on 2 nodes", resume_on_nodes, r"\1"),
    (r"endpoint of a server", query_stored_endpoint),
    (r"0.8.0: submitted job", finish_submitted, "FIRST_ATTEMPT"),
    (r"0.7.0: job of replies", finish_kept_replies),
    (r"0.7.0: script in .*", restart, f"env mpidl launch --run-dir script/run-0.05 {SWEEP}"),
    (
        r"script that repeats .*",
        restart,
        f"env REPEAT=1 mpidl launch --run-dir script/run-0.05 {SWEEP}",
    ),
    (r"0.7.0: script found .*", restart, f"env mpidl launch --run-dir script/new {SWEEP}"),
    (r"job of maps", finish_maps),
    (r"submitted job", finish_submitted),
    (r"damaged indexed group", flip_a_bit, "policy", "place/episodes.h5", "data/demo_1/obs", 0),
    (r"origins of an index", predict_sources, "runs/policy place/episodes/validation", "move"),
    (r"origins of shuffled shards", predict_sources, "runs/table data/table", "probability"),
    (r"origins with coordinates", predict_maps),
    (r"options of a run .*", predict_sources, "runs/policy place/episodes.h5", "move"),
    (r"axes of a run .*", predict_sources, "runs/rollout place/flows.h5", "value"),
    (r"options of a dataset", shard_again, "policy", "place/episodes.h5 --like data/episodes"),
    (r"quantized module", command, "evaluate quantized.h5"),
    (r"best of a run .*", extend_ended),
    (r"0.1.0: data (.+)", look, r"\1"),
    (r"0.1.0: evaluate (.+)", command, r"evaluate \1"),
    (r"predict cnn", predict_labels),
    (
        r"resume cnn .*",
        resume,
        "common",
        "train.output=old_runs/cnn train.max_steps=43 train.epochs=3",
    ),
    (
        r"0.1.0: resume adam .*",
        resume,
        "vec",
        f"train.output=old_runs/midep train.max_steps=25 {ADAM}",
    ),
    (r"toml (.+)", command, r"summary configs/\1.toml --input 28,28,1"),
    (r"weights mlp", start_from, "vec", "old_out/mlp"),
    (r"weights cnn", start_from, "common", "old_out/cnn"),
    (r"weights: .*", start_from, "cnn", "cnn", "train.epochs=1"),
    (r"program (.+)", command, r"env python programs/\1", 2),
    (r"data in place", look, "place/index"),
    (r"data in place, .*", look, "place/groups"),
    (r"data (.+)", look, r"data/\1"),
    (r"read (.+)", command, r"programs/read_data.py \1"),
    (r"evaluate quantized", command, "evaluate small.h5 --data data/images"),
    (r"evaluate mid-epoch", command, "evaluate runs/adam/checkpoints/step-00000013.h5"),
    (r"0.3.0: evaluate (fit-.+)", evaluate_fitted, r"\1"),
    (r"evaluate (.+)", command, r"evaluate runs/\1"),
    (r"predict table of words", predict_arrays, "runs/zero raw/table.csv", 2),
    (r"predict images", predict_arrays, "runs/cnn raw/images.npz", 2),
    (r"predict values", predict_arrays, "runs/reg raw/reg.npz", 2),
    (r"predict quantized", predict_arrays, "small.h5 raw/images.npz", 2),
    (r"predict module with two inputs", predict_arrays, "runs/houses raw/houses.npz"),
    (r"predict module with integers .*", predict_arrays, "runs/tokens raw/tokens.npz"),
    (r"predict save_model", predict_arrays, "runs/loop raw/loop.npz"),
    (r"predict fleet", predict_arrays, "runs/fleet raw/loop.npz"),
    (r"predict custom .*", predict_arrays, "runs/custom sets.py:Tracks --arg seed=2", 1, 2),
    (r"predict rollout .*", predict_arrays, "runs/flow data/flow", 1, 2),
    (r"predict shuffled .*", predict_rows, "runs/blocks data/shuffled"),
    (r"predict table with .*", predict_rows, "runs/table raw/table.csv"),
    (r"predict reviews .*", predict_rows, "runs/reviews raw/reviews.jsonl"),
    (r"predict with the tables .*", predict_rows, "runs/server data/ratings", "value"),
    (r"plan: predict a new table", predict_arrays, "runs/orders raw/orders-new.csv"),
    (r"plan: predict a table .*", predict_arrays, "runs/logger raw/logger.csv --skip-footer 1"),
    (r"plan: predict series", predict_arrays, "runs/stations raw/stations.csv"),
    (r"plan: predict fields", predict_arrays, "runs/grid raw/grid.nc"),
    (r"plan: predict fields .*", predict_arrays, "runs/grid raw/grid-new.nc"),
    (r"plan: columns .*", predict_table),
    (r"plan: joined columns", predict_table, "--join"),
    (r"plan: shard by .*", shard_again, "orders", f"{ORDERS} --read plan.toml"),
    (r"plan: shard like .*", shard_again, "orders", f"{ORDERS} --like data/orders"),
    (r"template of a run in predict", predict_rows, "runs/titles raw/titles.jsonl"),
    (r"template of a run in generate", generate, "alpaca", "alpaca.json"),
    (r"template of a dataset", shard_again, "titles", "raw/titles.jsonl --like data/titles/train"),
    (r"generate without .*", generate, "plain", "plain.jsonl"),
    (r"export ZeRO-3 .*", export, "zero3", "--names module"),
    (r"export moving average", export, "groups"),
    (r"export raw weights", export, "groups", "--raw-weights"),
    (r"export chat .*", export_merged),
    (r"resume (\w+) on (\d) .*", resume, r"\1", "", r"\2"),
    (r"resume adam .*", resume, "adam", "train.max_steps=0"),
    (r"resume custom .*", extend_callbacks),
    (r"resume frozen .*", extend_frozen),
    (r"0.3.0: resume fit-arrays .*", extend_fitted, "train", "test"),
    (r"resume fit-arrays .*", extend_fitted),
    (r"resume zero3 .*", extend, "zero3", 23, 1),
    (r"resume orders .*", extend, "orders", 17),
    (r"resume (\w+) .* 3 steps", extend, r"\1", 11),
    (r"resume (\w+) by 5 steps", extend, r"\1", 23),
    (r"resume (\w+) by an epoch", extend, r"\1"),
    (r"damaged shard", flip_a_bit, "blocks", "data/blocks/*.h5", "x"),
    (r"damaged indexed file", flip_a_bit, "forecast", "place/a.nc", "t2m"),
    (r"trace and report", trace),
    (r"runs: compare", compare_runs),
    (r"run directory of launch", inspect_launch),
    (r"serve models.toml", serve),
    (r"0.5.0: job of records", finish_records, "jsonl"),
    (r"0.5.0: job of replies", finish_replies, "merged"),
    (r"job of records", finish_records, "csv"),
    (r"job of replies", finish_replies, "runs/alpaca", "{question} a {hint}"),
    (r"job of arrays", finish_arrays),
    (r"loop (shared|stream|wrapped|sign|local)", restart, r"programs/loop.py \1", 2),
    (r"loop (sampler|shards)", restart, r"programs/loop.py \1"),
    (r"loop ddp", restart, f"{LAUNCH}/ddp programs/loop.py ddp", 2),
    (r"loop fsdp .*", restart, f"{LAUNCH}/fsdp programs/loop.py fsdp"),
    (r"loop gloo", restart, "env bash programs/two_processes.sh python programs/loop.py gloo"),
    (r"0.5.0: loop lightning", restart, f"{LAUNCH}/pl programs/with_lightning.py", 2),
    (r"loop (lightning|transformers)", restart, r"env python programs/with_\1.py"),
    (r"script in .*", restart, f"env mpidl launch --run-dir script/run {SCRIPT}"),
    (r"script that .*", restart, f"env FORGET=1 mpidl launch --run-dir script/run {SCRIPT}"),
    (r"script found .*", restart, f"env mpidl launch --run-dir script/new {SCRIPT}"),
]
