"""Each result that the inference commands gather from several ranks equals that of one rank."""

import json
import shlex
from pathlib import Path

import h5py
import numpy as np
import pytest

import mpidl
from mpidl.cli.main import main
from mpidl.inference.jobs import counter
from tests.support.training.outcome import train

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2, 3)]
SAMPLES = 47


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Runs on a sorted table, on fields, and on a text."""
    context = mpidl.init()
    folder = Path(context.bcast_object(str(tmp_path_factory.mktemp("gathered")), str))
    rng = np.random.default_rng(0)
    x = np.sort(rng.normal(size=(SAMPLES, 2)), axis=0)
    field = rng.normal(size=(7, 12, 4)).astype("f4")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        if context.is_root:
            table = np.column_stack([x, np.arange(SAMPLES) // 16])
            np.savetxt("table.csv", table, "%g", ",", header="a,b,label", comments="")
            np.savez("field.npz", x=field, y=field**2)
            Path("text.txt").write_text("the quick brown fox " * 60)
            Path("prompts.txt").write_text("".join(f"{number} fox\n" for number in range(400)))
        context.barrier()
        for source, model in {
            "table.csv --label label": {"name": "mlp", "hidden": [6]},
            "field.npz": {"name": "fno", "width": 6, "modes": 1, "depth": 1},
            "text.txt --window 16": {"name": "gpt", "width": 8, "depth": 1, "heads": 1},
        }.items():
            name = source.partition(".")[0]
            assert main(shlex.split(f"shard {source} --out data/{name}")) == 0
            data = {"train": f"data/{name}", "validation": f"data/{name}"}
            length = {"output": name, "max_steps": 1, "global_batch": 6, "baselines": False}
            train(data=data, model=model, train=length)
    return folder


@pytest.fixture
def run_twice(folder, context, monkeypatch, capsys):
    """Run a command on each rank alone, then on all ranks. Return both results on rank 0."""
    monkeypatch.chdir(folder)
    # The ranks take turns. Otherwise the fastest could claim all chunks of such a small job.
    monkeypatch.setattr(counter, "_create_counter", lambda context: None)

    def run(line, together=""):
        alone = context.alone()
        name = "one" if context.is_root else f"rank{context.rank}"
        capsys.readouterr()
        with monkeypatch.context() as patch:
            patch.setattr(f"mpidl.cli.{line.split()[0]}.init", lambda: alone)
            assert main(shlex.split(f"{line.format(name)} --json")) == 0
        assert main(shlex.split(f"{line.format('all')} {together} --json")) == 0
        return list(map(json.loads, capsys.readouterr().out.splitlines()))

    return run


def read_arrays(path):
    with np.load(path) if path.endswith(".npz") else h5py.File(path) as file:
        return {name: file[name][()] for name in file}


@pytest.mark.core("h5-data/table", "csv-table.csv")
@pytest.mark.ci
@pytest.mark.parametrize("data", ["table.csv", "data/table"])
@pytest.mark.parametrize("suffix", ["h5", "npz", "csv", "jsonl"])
def test_predictions_have_the_order_of_their_inputs(run_twice, context, data, suffix):
    results = run_twice(f"predict table {data} --out {{}}.{suffix} --batch-size 4 --overwrite")
    if not context.is_root:
        return
    assert results[0]["per_class"] == results[1]["per_class"]
    if suffix in ("csv", "jsonl"):
        assert Path(f"all.{suffix}").read_text() == Path(f"one.{suffix}").read_text()
        return
    arrays = read_arrays(f"all.{suffix}")
    np.testing.assert_equal(arrays, read_arrays(f"one.{suffix}"))
    x = np.loadtxt("table.csv", delimiter=",", skiprows=1)[:, :2]
    np.testing.assert_allclose(arrays["probability"], mpidl.load_model("table")(x), atol=1e-5)


@pytest.mark.core("tensor")
@pytest.mark.ci
@pytest.mark.parametrize("axis", ["tensor", "sequence", "pipeline"])
def test_outputs_of_a_divided_model(run_twice, context, axis):
    line = "predict field data/field --out {}.npz --batch-size 4 --overwrite"
    run_twice(line, f"--parallel {axis}={context.size}")
    if context.is_root:
        np.testing.assert_allclose(*(np.load(f"{n}.npz")["value"] for n in ("all", "one")), 0, 1e-4)


@pytest.mark.parametrize(("name", "metric"), [("table", "accuracy"), ("field", "rmse")])
def test_metrics(run_twice, context, name, metric):
    results = run_twice(f"evaluate {name} data/{name} --batch-size 2")
    if context.is_root:
        for key in ("samples", "loss", metric):
            assert results[1][key] == pytest.approx(results[0][key], rel=1e-9)


def test_printed_completions(run_twice, context):
    results = run_twice("generate text --prompts prompts.txt --max-tokens 2")
    if context.is_root:
        assert len(results[0]["texts"]) == 400 and results[1]["texts"] == results[0]["texts"]
