"""docs/guide/model.md, commands on runs of its module, and the pages on PyTorch loops."""

from __future__ import annotations

import contextlib
import re
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

from mpidl import checkpoint as ckpt
from mpidl.comm.context import init
from mpidl.data import Reader
from tests.jobs.helpers import Job, mpidl, resumed_step
from tests.jobs.manual.pages import checks, find_block, shows
from tests.jobs.manual.terminal import Terminal
from tests.support.manual.pytorch import FILES, NAMES, PAGE

pytestmark = [
    pytest.mark.skipif(not find_spec("torch"), reason="torch is not installed"),
    pytest.mark.usefixtures("warm_scripts"),
]
LOOPS = "docs/reference/use-all-ranks.md"


@pytest.mark.slow
@shows(PAGE, "done after 4 epoch(s): validation rmse", "scaling:")
@checks(PAGE, **FILES, commands="python data.py")
def test_module(terminal, data, net, loss, config, commands):
    folder = terminal.folder
    for name, block in zip(NAMES, (data, net, loss, config), strict=True):
        terminal.save(name, block)
    terminal.run_pooled(commands)
    terminal.prepare("export runs/houses houses.onnx")
    assert (folder / "runs/houses/code/net.py").read_bytes() == (folder / "net.py").read_bytes()
    rows = Reader(folder / "data/houses/test", comm=init()).read([(0, 400)])
    predicted = pd.read_csv(folder / "prices.csv")["value"]
    session = pytest.importorskip("onnxruntime").InferenceSession(folder / "houses.onnx")
    exported = session.run(["value"], {name: rows[name] for name in ("image", "features")})[0]
    np.testing.assert_allclose(exported.reshape(-1), predicted, rtol=1e-4, atol=1e-4)
    assert np.mean((predicted - rows["price"]) ** 2) < 0.5 * np.var(rows["price"])


@pytest.mark.slow
@shows(PAGE, "not loaded from model.weights")
@checks(PAGE, **FILES, earlier='"epoch": 90', commands="python earlier.py")
def test_fine_tuning(terminal, data, net, loss, config, earlier, commands):
    for name, block in zip((*NAMES, "earlier.py"), (data, net, loss, config, earlier), strict=True):
        terminal.save(name, block)
    terminal.run("python data.py")
    terminal.prepare("shard houses.npz --label price --split 0.8,0.2 --out data/houses")
    assert "done after 4 epoch(s)" in terminal.run(commands)


CONVERTED = """
np.testing.assert_allclose(outputs, net(torch.zeros(4, 3, 16, 16)).detach(), atol=1e-5)
"""
AS_IF_KILLED_AFTER_STEP_3 = """
from pathlib import Path
from mpidl import checkpoint
straight = model
if hvd.rank() == 0:
    for path in checkpoint.list_checkpoints(Path("runs/horovod"))[:2]:
        path.unlink()
hvd.barrier()
"""
RESUMED = "assert all(map(torch.equal, model.parameters(), straight.parameters()))"
SAME_ON_ALL_RANKS = """
replicas = hvd.allgather(model[0].weight.detach()[None])
assert len(replicas) == 2 and torch.equal(*replicas)
"""
NEW_SAMPLES = """
import numpy as np
if hvd.rank() == 0:
    np.savez("new.npz", x=x.numpy())
    np.save("expected.npy", model(x).argmax(1).numpy())
"""
DDP = """
import torch
torch.distributed.init_process_group("gloo")  # has no effect
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
model(torch.full((1, 1), float(torch.distributed.get_rank()))).sum().backward()
assert model.module.weight.grad.item() == 0.5
"""


@pytest.mark.slow
@shows("docs/guide/script.md", "had 8 of")
@checks("docs/reference/horovod.md", loop="hvd.State(")
@checks("docs/guide/script.md", loader="use_all_ranks")
@checks(LOOPS, gather="import all_gather_batch", save="save_model", commands="loop.onnx")
@checks("docs/reference/state.md", limit="state.loop(")
@checks("docs/reference/torch-distributed.md", group="mpidl.torch.init_process_group()")
@checks("docs/reference/pytorch.md", conversion="from_torch(net")
def test_custom_loop(terminal, loop, loader, save, commands, group, conversion, limit, gather):
    """The blocks share one script, because importing PyTorch takes seconds on each rank."""
    folder = terminal.folder
    terminal.python(
        *(group, DDP, loop, SAME_ON_ALL_RANKS, AS_IF_KILLED_AFTER_STEP_3, loop, RESUMED),
        *(loader, "assert len(x) == 8", gather, "assert len(targets) == 16", SAME_ON_ALL_RANKS),
        *(limit, "first = best", limit, "assert best == first < 100"),
        *(save, NEW_SAMPLES),
        *("if hvd.rank() != 0: raise SystemExit", conversion, CONVERTED),
        ranks=2,
    )
    *others, serve = terminal.text(commands).splitlines()
    terminal.run_pooled("\n".join(others))
    terminal.isolate_network()
    with terminal.serving(serve, "runs/loop/endpoint.json"):
        assert terminal.read_json("runs/loop/endpoint.json")["models"] == ["loop"]
    labels = pd.read_csv(folder / "predictions.csv")["label"]
    np.testing.assert_array_equal(labels, np.load(folder / "expected.npy"))
    assert (folder / "loop.onnx").is_file()


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the files of the page, the dataset and the trained run."""
    terminal = Terminal(tmp_path_factory.mktemp("pytorch"))
    for name, excerpt in zip(NAMES, FILES.values(), strict=True):
        terminal.save(name, find_block(PAGE, excerpt))
    terminal.run("python data.py")
    terminal.prepare("shard houses.npz --label price --split 0.8,0.2 --out data/houses")
    with contextlib.chdir(terminal.folder):
        assert train().status == 0
    return terminal.folder


def train(*words: str, ranks: int = 2) -> Job:
    return mpidl(ranks, "train", "run.toml", *words)


@pytest.mark.slow
def test_an_interrupted_run_ends_with_the_same_bits(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(folder)
    again = "--set", "train.output=runs/again"
    assert train(*again, "--set", "train.max_steps=30").status == 0
    resumed = train(*again, "--resume")
    assert resumed.status == 0 and resumed_step(resumed.err) == 30
    straight, halves = (
        ckpt.read_checkpoint(ckpt.list_checkpoints(folder / "runs" / run / "checkpoints")[0])
        for run in ("houses", "again")
    )
    assert straight.meta.step == halves.meta.step == 100
    for name, array in straight.buffers.items():
        np.testing.assert_array_equal(array, halves.buffers[name], err_msg=name)


OTHER = """
import os

class Other(Net):
    def __init__(self, channels: int):
        super().__init__(channels)
        self.more = nn.Linear(2, 2 + int(os.environ["OMPI_COMM_WORLD_RANK"]))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "change", "words", "message"),
    [
        ("net.py", ("", "# changed"), ("--resume",), "net.py:Net.*changed"),
        ("net.py", (), ("--resume",), "no file 'net.py'"),
        ("net.py", ("e).flat", "es).flat"), ("--overwrite",), "NameError: name 'images'"),
        ("net.py", ("+ 16, 1", "+ 16, 3"), ("--overwrite",), r"outputs.*\(3,\)"),
        ("net.py", ("", OTHER), ("--overwrite", "--set", "model.name=net.py:Other"), "on rank 1"),
        ("net.py", ("channels:", "width:"), ("--overwrite",), "argument 'channels'"),
        ("loss.py", (".mean()", ""), ("--overwrite",), r"shape \(32, 1\)"),
    ],
)
def test_mistakes_have_one_message(
    folder: Path, monkeypatch: pytest.MonkeyPatch, file: str, change: Any, words: Any, message: str
) -> None:
    """Before the first step."""
    monkeypatch.chdir(folder)
    text = (folder / file).read_text()
    try:
        if change:
            old, new = change
            (folder / file).write_text(text.replace(old, new, 1) if old else text + new)
        else:
            (folder / file).unlink()
        output = ["--set", "train.output=runs/mistake"] * ("--overwrite" in words)
        job = train(*words, *output)
    finally:
        (folder / file).write_text(text)
    assert job.status == 1 and re.search(message, job.err), job.err
    assert "step 1" not in job.err
    assert job.err.count("mpidl: error") == 1
    assert job.err.count("Traceback") == ("NameError" in message)  # the user's own
