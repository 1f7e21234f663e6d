"""`shard`, `index`, `evaluate` and `predict` give the results of one rank on several ranks.

The ranks read with tiny blocks, so the inputs range from one row, which leaves most ranks empty, to
more blocks than ranks. MPIDL_TEST_SEED selects other inputs.
"""

import csv
import json
import os
import zlib
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np
import pytest

from mpidl.data import Reader
from mpidl.importers.formats import IMPORTERS
from tests.jobs.data.inputs import WRITERS
from tests.jobs.helpers import Job, environment
from tests.jobs.pool import Pools

pytestmark = pytest.mark.timeout(400)  # the first test also starts the ranks
SEED = int(os.environ.get("MPIDL_TEST_SEED", "0"))
TABLES = ("csv", "parquet", "hdf5-table")
CONFIG = """
[data]
train = "{folder}/data"
[model]
{model}
[train]
max_steps = 2
global_batch = 8
micro_batches = 4
output = "{folder}/run"
"""
MLP = 'name = "mlp"\nhidden = [4]'
GPT = 'name = "gpt"\nsize = "tiny"\n[task]\nname = "language_model"'


@pytest.fixture(scope="module")
def run():
    """Return a function that runs a command on some ranks and returns its JSON result."""
    pools = Pools("tests.jobs.data.small_blocks")

    def run_command(ranks, *arguments):
        words = (*map(str, arguments), "--json")
        job = Job(*pools.run(ranks, words, environment(), curves=False))
        assert job.status == 0, f"on {ranks} rank(s): {job.err}"
        return {key: value for key, value in job.result.items() if key != "out"}

    yield run_command
    pools.close()


def rank_counts(case):
    """Plain CSV runs in every CI run; the other CSV cases cover 2 and 5 ranks."""
    return (1, 3) if case == "csv" else (1, 2, 3, 5)


def on_all_rank_counts(case, function):
    """Return `function(ranks)` for each rank count. The jobs mostly wait, so they overlap."""
    with ThreadPoolExecutor(4) as executor:
        return list(executor.map(function, rank_counts(case)))


def write_inputs(case, root):
    """Write inputs of one sample, a few and many; return the arguments for each by size."""
    rng = np.random.default_rng([SEED, zlib.crc32(case.encode())])
    sizes = {"one": 1, "few": int(rng.integers(2, 5)), "many": int(rng.integers(120, 180))}
    for size in sizes:
        (root / size).mkdir()
    return {size: WRITERS[case](root / size, count, rng) for size, count in sizes.items()}


def shard_options(case):
    return ["--missing", "mean"] if case == "csv:regression" else []


def read_dataset(folder):
    """Return the manifest and the bytes of all samples of each field."""
    with Reader(folder) as reader:
        arrays = reader.read([(0, len(reader))])
    content = {name: array.tobytes() for name, array in arrays.items()}
    return json.loads((folder / "manifest.json").read_text()), content


def assert_close(actual, expected, tolerance):
    """Compare JSON values: floats within a tolerance, everything else and key order exactly."""
    assert type(actual) is type(expected)
    if isinstance(expected, dict):
        assert list(actual) == list(expected)
        actual, expected = list(actual.values()), list(expected.values())
    if isinstance(expected, list):
        for item, expected_item in zip(actual, expected, strict=True):
            assert_close(item, expected_item, tolerance)
    elif isinstance(expected, float):
        assert actual == pytest.approx(expected, rel=tolerance, abs=tolerance, nan_ok=True)
    else:
        assert actual == expected


def assert_same_dataset(folder, reference):
    """Require identical datasets; with another shard count, statistics may differ by rounding."""
    (manifest, content), (expected, expected_content) = map(read_dataset, (folder, reference))
    assert content == expected_content
    if len(manifest["shards"]) == len(expected["shards"]):
        assert manifest == expected
        return
    for tree in (manifest, expected):
        del tree["shards"]
        for field in tree["fields"].values():
            (field["statistics"] or {}).pop("checksum", None)
    assert_close(manifest, expected, 1e-12)


def read_table(path):
    """Return the rows of a CSV file, with the cells that have a decimal point as floats."""

    def parse(cell):
        try:
            return float(cell) if "." in cell else cell
        except ValueError:
            return cell

    with path.open(newline="") as file:
        return [list(map(parse, row)) for row in csv.reader(file)]


def test_every_importer_is_covered():
    assert {case.partition(":")[0] for case in WRITERS} == set(IMPORTERS)


@pytest.mark.ci("csv")
@pytest.mark.slow
@pytest.mark.parametrize("case", WRITERS)
def test_shard(case, run, tmp_path):
    inputs = write_inputs(case, tmp_path)
    has_classes = not case.startswith(("text", "csv:regression"))
    commands = [(arguments, [""]) for arguments in inputs.values()]
    split = ["--split", "0.8,0.2", "--shards", "3", "--compress", "gzip"]
    commands.append(([*inputs["many"], *split, *["--stratify"] * has_classes], ["train", "test"]))
    if case in ("csv", "hdf5"):
        commands += [([*inputs[size], "--shared"], [""]) for size in ("few", "many")]

    def shard(arguments, ranks):
        out = "--out", tmp_path / f"data{ranks}", "--overwrite"
        return run(ranks, "shard", *arguments, *shard_options(case), *out)["notes"]

    for arguments, parts in commands:
        notes = on_all_rank_counts(case, partial(shard, arguments))
        assert notes[1:] == notes[:-1]
        for ranks in rank_counts(case)[1:]:
            for part in parts:
                assert_same_dataset(tmp_path / f"data{ranks}" / part, tmp_path / "data1" / part)


@pytest.mark.slow
@pytest.mark.parametrize("case", ["hdf5", "netcdf"])
@pytest.mark.parametrize("options", [(), ("--sample", "0.4", "--checksum")])
def test_index(case, options, run, tmp_path):
    def index(arguments, ranks):
        out = "--out", tmp_path / f"data{ranks}", "--overwrite"
        return run(ranks, "index", *arguments, *options, *out)

    for arguments in write_inputs(case, tmp_path).values():
        results = on_all_rank_counts(case, partial(index, arguments))
        assert results[1:] == results[:-1]
        for ranks in rank_counts(case)[1:]:
            assert_same_dataset(tmp_path / f"data{ranks}", tmp_path / "data1")


@pytest.mark.ci("csv")
@pytest.mark.slow
@pytest.mark.parametrize("case", WRITERS)
def test_evaluate_and_predict(case, run, tmp_path):
    inputs = write_inputs(case, tmp_path)
    run(1, "shard", *inputs["many"], *shard_options(case), "--out", tmp_path / "data")
    config = CONFIG.format(folder=tmp_path, model=GPT if case.startswith("text") else MLP)
    (tmp_path / "run.toml").write_text(config)
    run(1, "train", tmp_path / "run.toml")

    def results(arguments, ranks):
        model, out = tmp_path / "run", tmp_path / f"predictions{ranks}.csv"
        predict = ["predict", model, *arguments, "--out", out, "--overwrite"]
        outcome = {"metrics": run(ranks, *predict, "--metrics"), "table": read_table(out)}
        if len(arguments) == 1 or str(arguments[1]).startswith("--"):  # --data takes one path
            outcome["evaluate"] = run(ranks, "evaluate", model, "--data", *arguments)
        if case.partition(":")[0] in TABLES and arguments[0].is_file():
            outcome["join"] = [run(ranks, *predict, "--join"), read_table(out)]
        return outcome

    # A sharded dataset is read in the same way whichever importer made it.
    more = [inputs["few"], [tmp_path / "data"]] if case in ("csv", "hdf5", "text") else []
    for arguments in (inputs["one"], inputs["many"], *more):
        expected, *others = on_all_rank_counts(case, partial(results, arguments))
        if case.partition(":")[0] in (*TABLES, "images", "webdataset") and len(arguments) > 1:
            assert "key" in expected["table"][0]
        for outcome in others:
            assert_close(outcome, expected, 1e-5)
