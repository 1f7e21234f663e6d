"""Models that several ranks have together predict, are evaluated, write texts and serve."""

from __future__ import annotations

import sys
from pathlib import Path

import h5py
import numpy as np
import pytest

from tests.gpu.mock_cupy.compiler import require_compiler
from tests.jobs.helpers import finish, has_line, mpidl, start
from tests.support.jobs.failures import expect
from tests.support.jobs.language_model import CONFIG
from tests.support.serving.job import Serving
from tests.support.serving.posting import post

pytestmark = pytest.mark.slow

STUCK = """
import sys
from pathlib import Path
import numpy as np
from mpidl.comm.context import init
from mpidl.inference import model_group

def fail(*given):
    raise MemoryError

context, model_group.PATIENCE = init(), 0.5
group = model_group.ModelGroup(context, model_group.read_sizes("pipeline=2"))
if context.is_root:
    predictor = group.open(Path(sys.argv[1]))
    predictor.outputs({f.name: np.zeros((1, *f.shape), int) for f in predictor.spec.features})
else:
    model_group.GroupPart.outputs = fail
    group.follow()
"""
TEXT = ("--prompt", "cde", "--max-tokens", "15", "--temperature", "0")


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A model of a text that repeats itself, with tied weights, trained by ranks that divide it."""
    folder = tmp_path_factory.mktemp("text")
    (folder / "text.txt").write_text("abcdefgh" * 900 + "\u00e4\u00f6")
    out = ("--window", "24", "--out", str(folder / "data"))
    assert mpidl(2, "shard", str(folder / "text.txt"), *out).status == 0
    (folder / "run.toml").write_text(CONFIG.format(folder=folder))
    sets = "parallel.tensor=2", "parallel.sequence=2", "train.epochs=5", "model.tied=true"
    words = [word for text in sets for word in ("--set", text)]
    job = mpidl(4, "train", str(folder / "run.toml"), *words)
    assert job.status == 0, job.err
    return str(folder / "run")


def test_groups_predict_as_single_ranks(run: str, tmp_path: Path) -> None:
    data, found = str(Path(run).parent / "data"), {}
    for ranks, parallel in (1, ""), (4, "tensor=2"), (3, "pipeline=3"), (2, "sequence=2"):
        more = ("--parallel", parallel, "--metrics", "--json")
        job = mpidl(ranks, "predict", run, data, "--out", str(tmp_path / f"{ranks}.h5"), *more)
        assert job.status == 0, job.err
        with h5py.File(tmp_path / f"{ranks}.h5") as file:
            found[ranks] = {name: np.array(file[name]) for name in file if name[0] != "."}
    assert any(array.dtype.kind == "f" for array in found[1].values())
    for ranks in (4, 3, 2):
        for name, array in found[1].items():
            if array.dtype.kind == "f":
                np.testing.assert_allclose(found[ranks][name], array, atol=1e-4, err_msg=name)


def test_experts_are_divided_with_optimizer_states(run: str) -> None:
    """Gradients of micro-batches count once, also in the norm that clips them."""
    words = (
        "model.name=gpt_moe",
        "model.depth=2",
        "optim.name=sgd",
        "optim.clip_norm=0.5",
        "train.max_steps=6",
    )
    words += "train.micro_batches=4", "sync.strategy=zero", "sync.stage=1"
    losses = []
    for ranks in 1, 2:
        output = f"train.output={run}-experts{ranks}", f"parallel.expert={ranks}"
        options = [word for text in (*words, *output) for word in ("--set", text)]
        job = mpidl(ranks, "train", str(Path(run).parent / "run.toml"), "--json", *options)
        assert job.status == 0, job.err
        losses.append(job.result["loss"])
    assert losses[1] == pytest.approx(losses[0], rel=1e-4)


def test_groups_evaluate_as_single_ranks(run: str) -> None:
    data = ("--data", str(Path(run).parent / "data"), "--json")
    one = mpidl(1, "evaluate", run, *data).result
    both = mpidl(4, "evaluate", run, *data, "--parallel", "tensor=2,pipeline=2").result
    assert both["loss"] == pytest.approx(one["loss"], rel=1e-4)
    assert both["samples"] == one["samples"]


@pytest.mark.parametrize(
    ("ranks", "parallel", "cache"),
    [
        (2, "tensor=2", "float"),
        (4, "pipeline=2", "int8"),
        (3, "pipeline=3", "float"),
        (4, "tensor=2,pipeline=2", "float"),
    ],
)
def test_groups_write_the_same_texts(run: str, ranks: int, parallel: str, cache: str) -> None:
    """Of more prompts than fit into a pass, drawn with the probabilities of the model."""
    options = ("--prompt", "cde", "--prompt", "ha", "--texts", "9", "--max-tokens", "9", "--json")
    texts = []
    for count, more in (1, ()), (ranks, ("--parallel", parallel)):
        job = mpidl(count, "generate", run, *options, "--cache", cache, *more)
        assert job.status == 0, job.err
        texts.append(job.result["texts"])
    assert texts[1] == texts[0] and len(texts[0]) == 18


def test_a_server_lets_groups_compute(run: str, tmp_path: Path) -> None:
    (tmp_path / "models.toml").write_text(f'[models.gpt]\npath = "{run}"\n')
    server = Serving(tmp_path / "models.toml", ranks=3, options=("--parallel", "pipeline=2"))
    models, texts = f"http://{server.http}/v2/repository/models/gpt", []
    try:
        parameters = {"max_tokens": 15, "temperature": 0}
        body = {"text_input": "cde", "parameters": parameters}
        for _ in range(2):
            answer = post(f"http://{server.http}/v2/models/gpt/generate", body)
            texts.append("cde" + answer["text_output"])
            post(f"{models}/unload")
            post(f"{models}/load")
    finally:
        job = server.stop()
    assert job.status == 75, job.err
    assert texts == [mpidl(1, "generate", run, *TEXT).out[:-1]] * 2


@pytest.mark.parametrize("parallel", ["tensor=2", "pipeline=2"])
def test_groups_of_gpus_write_what_a_cpu_does(run: str, parallel: str) -> None:
    """The prompt goes through them in one pass."""
    require_compiler()
    text = "--prompt", "cdefghabcdefghabcdef", *TEXT[2:]
    command = "-m", "tests.gpu.mock_cupy.run", "devices=2", "generate", run, *text
    job = finish(start(2, sys.executable, *command, "--parallel", parallel, MPIDL_BACKEND="auto"))
    assert job.status == 0, job.err
    assert job.out == mpidl(1, "generate", run, *text).out


def test_a_rank_that_leaves_a_pass_ends_the_job(run: str) -> None:
    """The others wait for it: nobody can go on."""
    job = finish(start(2, "python", "-c", STUCK, run))
    assert job.status not in (0, 124), job.err
    assert has_line(job.err, "error", "rank 1", "memory"), job.err


@pytest.mark.parametrize(
    ("ranks", "parallel", "wanted"),
    [
        (3, "tensor=2", "2 or 4"),
        (2, "tensor:2", "write tensor=2"),
        (2, "data=2", "axes"),
        (2, "sequence=2", "tensor=N, pipeline=N"),
    ],
)
def test_what_groups_cannot_do_is_refused(run: str, ranks: int, parallel: str, wanted: str) -> None:
    expect(mpidl(ranks, "generate", run, *TEXT, "--parallel", parallel), wanted)
