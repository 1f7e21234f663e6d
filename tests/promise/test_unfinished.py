"""The datasets, runs, batch jobs and loops that 0.5.0 left unfinished end with its results.

The archive's `expected.json` has the results of each check, by its name in `CHECKS`.
"""

import json
from pathlib import Path

import numpy as np
import pytest

from mpidl.checkpoint import read_checkpoint
from mpidl.cli.main import main
from mpidl.data.storage.hdf5 import open_file
from tests.jobs.helpers import Job, finish, require, start
from tests.promise.rounding import approximately
from tests.promise.stored import unpack


def read_records(path):
    return [json.loads(line) for line in Path(path).read_text().splitlines()]


def weigh_by_position(values):
    values = np.asarray(values, "f8").ravel()
    return float(np.mean(values**2 * np.cos(np.arange(values.size)) ** 2))


def look(run, folder):
    (part,) = run(f"look data/{folder}")["parts"]
    fields = part["fields"].items()
    return part | {name: "{dtype}{shape} {role}".format(**field) for name, field in fields}


def evaluate(run, name):
    return run(f"evaluate runs/{name}")


def predict(run, arguments):
    run(f"predict {arguments} --out predicted.jsonl")
    rows = read_records("predicted.jsonl")
    probability = weigh_by_position([row["probability"] for row in rows])
    return {"rows": len(rows), "columns": " ".join(rows[0]), "probability": probability}


def resume(run, name, ranks):
    result = run(f"train configs/{name}.toml --resume", ranks)
    return result | {"step": Path(result["checkpoint"]).name}


def export(run):
    from safetensors.numpy import load_file

    run("export runs/chat again --merge")
    new, old = (load_file(f"{folder}/model.safetensors") for folder in ("again", "merged"))
    is_equal = new.keys() == old.keys() and all(np.allclose(new[n], old[n], atol=1e-5) for n in old)
    return {"equal": is_equal, "/files": [path.name for path in Path("again").iterdir()]}


def finish_records(run):
    run("predict own.py:Letters raw/records.jsonl --batch-size 8 --out jobs/records.jsonl")
    rows = read_records("jobs/records.jsonl")
    inputs = read_records("raw/records.jsonl")
    expected = [(row["id"], [code / 2 for code in row["text"].encode()]) for row in inputs]
    return {
        "left over": len(list(Path("jobs").glob("records.jsonl.*"))),
        "kept rows": str(sum(row["first"] for row in rows)),
        "correct": expected == [(row["id"], row["codes"]) for row in rows],
    }


def finish_replies(run):
    options = "--max-tokens 3 --temperature 0 --out jobs/replies.jsonl"
    run(f"generate merged --prompts raw/prompts.jsonl {options}")
    rows = read_records("jobs/replies.jsonl")
    return {
        "left over": len(list(Path("jobs").glob("replies.jsonl.*"))),
        "ids": [row["id"] for row in rows] == list(range(150)),
        "texts": "|".join(row["text"] for row in rows[9::20]),
    }


def finish_arrays(run):
    result = run("predict runs/blocks own.py:Many --metrics --out jobs/arrays.h5")
    with open_file(Path("jobs/arrays.h5")) as file:
        return result | {"probability": weigh_by_position(file["probability"])}


def inspect_launch(run):
    run("report launched/ddp --out page.html")
    return {
        "/top": run("top launched/ddp --once"),
        "/why": run("why launched/ddp"),
        "report": Path("page.html").exists(),
    }


def finish_loop(run, name):
    return run(f"programs/loop.py {name}", 2)


def finish_job(run, command, ranks):
    """Run a script that needs processes of its own."""
    job = finish(start(ranks, *command.split()))
    assert job.status == 0, job.err
    metrics = read_records("launched/ddp/metrics.jsonl")
    return job.result | {"records": sum(r["kind"] != "step" and "loss" in r for r in metrics)}


LAUNCH = "mpidl launch --run-dir launched"
# The package that each check needs, its function, and that function's arguments
CHECKS = {
    "data shuffled": ("", look, "shuffled"),
    "data table": ("", look, "table"),
    "data chat/train": ("", look, "chat/train"),
    "data reviews/train": ("", look, "reviews/train"),
    "evaluate blocks": ("", evaluate, "blocks"),
    "evaluate seeded": ("torch", evaluate, "seeded"),
    "evaluate half": ("torch", evaluate, "half"),
    "predict shuffled shards in their order": ("", predict, "runs/blocks data/shuffled"),
    "predict table with one-hot columns": ("", predict, "runs/table raw/table.csv"),
    "predict reviews without the base": ("peft", predict, "runs/reviews raw/reviews.jsonl"),
    "export chat without the base": ("peft", export),
    "job of records": ("torch", finish_records),
    "job of replies": ("transformers", finish_replies),
    "job of arrays": ("torch", finish_arrays),
    "resume blocks on 1 rank(s)": ("", resume, "blocks", 1),
    "resume blocks on 2 rank(s)": ("", resume, "blocks", 2),
    "resume windows on 2 rank(s)": ("", resume, "windows", 2),
    "resume uniform on 1 rank(s)": ("", resume, "uniform", 1),
    "resume table on 1 rank(s)": ("", resume, "table", 1),
    "resume seeded on 2 rank(s)": ("torch", resume, "seeded", 2),
    "resume half on 1 rank(s)": ("torch", resume, "half", 1),
    "resume chat on 1 rank(s)": ("peft", resume, "chat", 1),
    "resume reviews on 1 rank(s)": ("peft", resume, "reviews", 1),
    "run directory of launch": ("", inspect_launch),
    "loop shared": ("torch", finish_loop, "shared"),
    "loop stream": ("torch", finish_loop, "stream"),
    "loop ddp": ("torch", finish_job, f"{LAUNCH}/ddp programs/loop.py ddp", 2),
    "loop fsdp on 1 rank": ("torch", finish_job, f"{LAUNCH}/fsdp programs/loop.py fsdp", 1),
    "loop lightning": ("lightning", finish_job, f"{LAUNCH}/pl programs/with_lightning.py", 2),
    "loop transformers": ("accelerate", finish_job, "python programs/with_transformers.py", 1),
}


@pytest.fixture
def run(run_on_ranks, tmp_path, monkeypatch, capsys):
    """Return a function that runs a command line among the stored files."""
    assert unpack("0.5.0", tmp_path).keys() == CHECKS.keys()
    monkeypatch.chdir(tmp_path)
    code = ":".join(map(str, [tmp_path / "own.py", *tmp_path.glob("runs/*/code")]))
    monkeypatch.setenv("MPIDL_CODE", code)

    def run_line(line, ranks=1):
        args = [*line.split(), "--json"]
        if ranks > 1:
            monkeypatch.delenv("MPIDL_CODE")  # another environment would start another pool
            return run_on_ranks(ranks, *args, MPIDL_CODE=code).result
        job = Job(main(args), *capsys.readouterr())
        assert job.status == 0, job.err
        return job.result

    return run_line


@pytest.mark.quick("resume blocks on 1 rank(s)", "run directory of launch")
@pytest.mark.exhaustive(*[name for name, check in CHECKS.items() if check[1] is not finish_job])
@pytest.mark.parametrize("name", CHECKS)
def test_stored_files_give_the_results_of_their_release(name, run):
    package, check, *arguments = CHECKS[name]
    if package:
        require(package)
    actual = check(run, *arguments)
    tolerance = 0.01 if "resume chat" in name else 2e-3  # that run is in bfloat16
    for key, expected in json.loads(Path("expected.json").read_text())[name].items():
        if key.startswith("/"):  # a later release may add keys and files
            assert set(expected) <= set(actual[key])
        else:
            assert actual[key] == approximately(
                expected, 0.01 if key == "accuracy" else tolerance
            ), key


@pytest.mark.full
def test_a_chat_run_keeps_its_template_and_records_it_when_resumed(run):
    require("peft")
    line = "generate runs/chat --prompt a --prompt b --max-tokens 4 --temperature 0 --ignore-eos"
    default, chat, plain = (run(f"{line} {flag}")["texts"] for flag in ("", "--chat", "--no-chat"))
    assert default == chat != plain
    result = run("train configs/chat.toml --resume --set train.max_steps=7")
    assert read_checkpoint(Path(result["checkpoint"])).meta.uses_chat_template is True
