"""Runs whose model is divided among ranks: the results of one rank, on any mesh."""

from __future__ import annotations

from pathlib import Path

import h5py
import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from tests.jobs.helpers import Job, mpidl
from tests.support.jobs.failures import expect


def train(folder: Path, ranks: int, *more: str, flags: tuple[str, ...] = ()) -> Job:
    options = [word for text in more for word in ("--set", text)]
    return mpidl(ranks, "train", str(folder / "run.toml"), "--json", *flags, *options)


def end(folder: Path) -> ckpt.Checkpoint:
    """The newest checkpoint of a run."""
    return ckpt.read_checkpoint(ckpt.list_checkpoints(folder / "checkpoints")[0])


@pytest.mark.slow
def test_a_run_goes_on_over_other_meshes_with_the_same_bits(run_folder: Path) -> None:
    """Two stages; then two replicas of two stages, one rank, and ZeRO over replicas of stages."""
    straight, output = run_folder / "straight", run_folder / "run"
    parts = "train.micro_batches=4"
    assert train(run_folder, 1, parts, f"train.output={straight}").status == 0
    first = train(run_folder, 2, parts, "parallel.pipeline=2", "train.max_steps=15")
    assert first.status == 0 and "2 (pipeline)" in first.err, first.err
    for ranks, stages, steps in (4, 2, 42), (1, 1, 63):
        settings = f"parallel.pipeline={stages}", f"train.max_steps={steps}"
        resumed = train(run_folder, ranks, *settings, flags=("--resume",))
        assert resumed.status == 0, resumed.err
    one, other = end(straight), end(output)
    assert one.meta.step == other.meta.step == 63
    assert one.meta.metrics == other.meta.metrics
    for name, array in one.buffers.items():
        np.testing.assert_array_equal(array, other.buffers[name], name)

    # goes on as parts of layers, with the strategy that divides the rest
    settings = "parallel.tensor=2", "sync.strategy=zero", f"train.output={run_folder}/other"
    assert train(run_folder, 4, *settings, "train.max_steps=30").status == 0
    resumed = train(run_folder, 4, "parallel.pipeline=2", *settings[1:], flags=("--resume",))
    assert resumed.status == 0, resumed.err
    for name, array in end(run_folder / "other").buffers.items():
        np.testing.assert_allclose(array, one.buffers[name], atol=1e-3, err_msg=name)


@pytest.mark.slow
def test_ranks_go_on_with_the_state_of_their_own_part(run_folder: Path) -> None:
    """Factors and residuals of compressed gradients; on another mesh they begin anew."""
    settings = "parallel.pipeline=2", "sync.compression=powersgd"
    assert train(run_folder, 4, *settings, "train.max_steps=12").status == 0
    whole = end(run_folder / "run")
    halves = *settings, f"train.output={run_folder}/halves"
    assert train(run_folder, 4, *halves, "train.max_steps=6").status == 0
    resumed = train(run_folder, 4, *halves, "train.max_steps=12", flags=("--resume",))
    assert resumed.status == 0, resumed.err
    for name, array in end(run_folder / "halves").buffers.items():
        np.testing.assert_array_equal(array, whole.buffers[name], name)
    other = "parallel.tensor=2", *halves[1:], "train.max_steps=14"
    resumed = train(run_folder, 4, *other, flags=("--resume",))
    assert resumed.status == 0 and "other parts" in resumed.err, resumed.err


@pytest.mark.slow("4-settings1-4 stages")
@pytest.mark.parametrize(
    ("ranks", "settings", "wanted"),
    [
        (3, ("parallel.pipeline=2",), "2 or 4"),
        (4, ("parallel.pipeline=4", "model.hidden=[]"), "4 stages"),
        (2, ("parallel.pipeline=2", "sync.strategy=gossip"), "allreduce"),
        (2, ("parallel.pipeline=2", "sync.noise_scale=true"), "noise"),
        (2, ("parallel.pipeline=2", "task.distill=/x"), "distillation"),
        (2, ("parallel.pipeline=0",), "at least 1"),
        (4, ("parallel.data=3",), "3 ranks"),
        (2, ("parallel.sequence=2", "model.name=mlp"), "divide nothing"),
        (2, ("parallel.expert=2",), "no experts"),
        (2, ("parallel.pipeline=2", "parallel.chunks=2"), "interleaved"),
        (2, ("parallel.schedule=1f1",), "1f1b"),
        (
            2,
            ("parallel.pipeline=2", "model.name=mlp", 'parallel.cut_at=["dense1"]'),
            "no parameters",
        ),
        (4, ("parallel.tensor=2", "train.global_batch=1"), "2 ranks"),
        (
            4,
            (
                "parallel.pipeline=2",
                "parallel.schedule=zero-bubble",
                "sync.strategy=zero",
                "sync.stage=3",
            ),
            "ZeRO stage 3",
        ),
    ],
)
def test_what_cannot_be_divided_is_refused(
    run_folder: Path, ranks: int, settings: tuple[str, ...], wanted: str
) -> None:
    expect(train(run_folder, ranks, *settings), wanted)


TIED = """
from mpidl import nn

def build(input_shape, outputs):
    table = nn.Embedding(256, 8)
    tied = nn.Dense(256, bias=False, tied=table)
    return [table, nn.Dense(8), tied, nn.Dense(8), nn.Dense(256)]
"""


@pytest.mark.parametrize(
    ("mistake", "remedy", "settings"),
    [
        (
            'parallel.cut_at=["dense1","dense2","dense4"]',
            "parallel.chunks = 1 and parallel.cut_at = []",
            ["parallel.chunks=1", "parallel.cut_at=[]"],
        ),
        ("parallel.chunks=4", "times parallel.chunks to at most 4", ["parallel.chunks=2"]),
    ],
    ids=["tied", "stages"],
)
def test_the_remedies_of_interleaved_stages(tmp_path, mistake, remedy, settings):
    (tmp_path / "net.py").write_text(TIED)
    (tmp_path / "a.txt").write_text("a b c " * 50)
    mpidl(1, "shard", str(tmp_path / "a.txt"), "--window=8", f"--out={tmp_path}/data")
    (tmp_path / "run.toml").write_text(
        f'data.train = "{tmp_path}/data"\nmodel.name = "{tmp_path}/net.py:build"\n'
        f'train = {{epochs = 1, global_batch = 8, output = "{tmp_path}/run"}}\n'
        'parallel = {pipeline = 2, chunks = 2, schedule = "interleaved"}\n'
    )
    expect(train(tmp_path, 2, mistake), remedy)
    job = train(tmp_path, 2, mistake, *settings)
    assert job.status == 0, job.err


def test_volumes_of_several_sizes_are_predicted_without_a_split(tmp_path):
    for size in (8, 9, 10):
        with h5py.File(tmp_path / f"{size}.h5", "w") as file:
            file.update(x=np.eye(size, dtype="f4")[..., None], y=np.eye(size, dtype=int))
    files = map(str, sorted(tmp_path.glob("*.h5")))
    data, run = f"{tmp_path}/data", f"{tmp_path}/run"
    mpidl(1, "index", *files, "--sample-per=file", "--feature=x", "--label=y", f"--out={data}")
    (tmp_path / "run.toml").write_text(
        f'data = {{train = "{data}", tile = [8, 8], tile_margin = 1}}\n'
        "augment.patch.size = [8, 8]\n"
        f'model = {{name = "unet", size = "tiny"}}\n'
        f'train = {{epochs = 1, global_batch = 3, output = "{run}"}}\n'
    )
    assert train(tmp_path, 1).status == 0
    predict = "predict", run, data, f"--out={tmp_path}/out.h5"
    expect(mpidl(2, *predict, "--parallel=tensor=2"), "omit --parallel")
    assert mpidl(2, *predict).status == 0


def test_a_loss_that_is_not_finite_is_said_once(run_folder: Path) -> None:
    simulated = "--simulate", "nan:1@step=3"
    expect(train(run_folder, 2, "parallel.pipeline=2", flags=simulated), "not finite")


@pytest.mark.slow
def test_an_error_in_one_stage_ends_all(run_folder: Path) -> None:
    job = train(run_folder, 4, "parallel.pipeline=4", flags=("--simulate", "error:2@step=9"))
    assert job.status not in (0, 124) and "simulated" in job.err.lower(), job.err


@pytest.mark.slow
def test_a_killed_rank_ends_all(run_folder: Path) -> None:
    """Some wait for it in shared memory, others for its messages."""
    settings = "parallel.pipeline=2", "parallel.tensor=2"
    job = train(run_folder, 4, *settings, flags=("--simulate", "kill:2@step=9"))
    assert job.status not in (0, 124) and "resuming" not in job.err, job.err
