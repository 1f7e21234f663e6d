"""Runs on custom datasets, on one rank."""

import shutil
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from mpidl import checkpoint as ckpt  # noqa: E402
from mpidl.base.usercode.allowed import distrust  # noqa: E402
from mpidl.checkpoint.settings import read_stored_config  # noqa: E402
from mpidl.cli.main import main  # noqa: E402
from mpidl.config import build_config, load_config  # noqa: E402
from mpidl.data import LaneSampler  # noqa: E402
from mpidl.data.custom.dataset import CustomDataset  # noqa: E402
from mpidl.errors import ConfigError, DataError  # noqa: E402
from mpidl.models.weights.module import refresh_module  # noqa: E402
from tests.support import custom_datasets  # noqa: E402
from tests.support.custom_runs import FILE, settings, start, train  # noqa: E402
from tests.support.raising import raises  # noqa: E402

VALIDATION = {"validation": f"{FILE}:Noisy", "validation_args": {"size": 9}, "trust_held_out": True}
IMAGES = {"validation": f"{FILE}:Images", "validation_args": {"size": 7}, "trust_held_out": True}


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def check_against_pytorch(tree, context, module, dataset, loss):
    with closing(start(tree, context)) as trainer:
        module.load_state_dict(refresh_module(trainer.parts.model).state_dict())
        trainer.run()
    optimizer = torch.optim.SGD(module.parameters(), lr=0.02)
    for epoch in range(2):
        for rows in next(LaneSampler(len(dataset), 8, seed=5, order="uniform").windows(epoch)).rows:
            optimizer.zero_grad()
            loss(module, dataset.batch(rows, seed=5, epoch=epoch)).backward()
            optimizer.step()
    trained = refresh_module(trainer.parts.model).state_dict()
    torch.testing.assert_close(dict(trained), dict(module.state_dict()), rtol=1e-5, atol=1e-6)


@pytest.mark.ci
def test_a_custom_step_trains_as_in_pytorch(context):
    dataset, module = CustomDataset(custom_datasets.Noisy(), "Noisy"), custom_datasets.Pool()
    tree = settings("run", train={"micro_batches": 1})
    check_against_pytorch(tree, context, module, dataset, custom_datasets.Pool.training_step)


@pytest.mark.ci
def test_a_module_gets_the_samples_in_their_own_layout(context):
    def loss(module, batch):
        return torch.nn.functional.mse_loss(module(batch[0]), batch[1])

    raw = {"train_args": {"real": True}, "mean": 0, "std": 1}
    task = {"name": "regression", "normalize": False}
    tree = settings("run", "Images", "Convolution", data=raw, task=task)
    tree["train"]["micro_batches"] = 1
    dataset = CustomDataset(custom_datasets.Images(real=True), "Images")
    check_against_pytorch(tree, context, custom_datasets.Convolution(2), dataset, loss)
    assert not Path("run/dataset-statistics.json").exists()  # nothing needed a scan


@pytest.mark.ci("step")
@pytest.mark.slow
@pytest.mark.parametrize(
    "job",
    [
        pytest.param({"data": VALIDATION}, id="step"),
        pytest.param({"data": VALIDATION | {"epoch_samples": 40, "window_bytes": 1}}, id="drawn"),
        pytest.param({"dataset": "Images", "model": "mlp", "data": IMAGES}, id="built-in"),
        pytest.param(
            {"dataset": "Images", "model": "mlp", "data": IMAGES, "augment": {"mixup": {}}},
            id="mixup",
        ),
    ],
)
def test_workers_and_resuming_change_no_bit(context, job):
    expected = train(settings("straight", **job), context)
    job = job | {"data": job["data"] | {"workers": 2}}
    train(settings("run", **job, train={"max_steps": 2}), context)
    notes = []
    actual = train(settings("run", **job), context, resume=True, notes=notes)
    np.testing.assert_equal(actual, expected)
    assert not [note for note in notes if "statistics" in note or "warning" in note]


@pytest.mark.ci
def test_a_scan_finds_classes_and_statistics_and_is_not_reused_by_a_new_run(context):
    for size in 24, 30, 30:
        noise = 0.3 if Path("run").exists() else 0.0
        arguments = {"size": size, "noise": noise}
        tree = settings("run", "Images", "mlp", data={"train_args": arguments})
        with closing(start(tree, context)) as trainer:
            trainer.run()
        x, _ = CustomDataset(custom_datasets.Images(**arguments), "Images").batch(range(size))
        spec = trainer.parts.task.spec
        assert (spec.target.classes, spec.features[0].shape) == (3, (3, 4, 2))
        np.testing.assert_allclose(spec.features[0].mean, x.mean((0, 2, 3)), atol=1e-6)


def test_a_job_without_data_gets_the_indices(context):
    tree = settings("run", model="Mean", data={"train": 16}, optim={"lr": 0.5})
    tree["train"]["global_batch"] = 16
    assert train(tree, context)[0][0] == 7.5


@pytest.mark.ci
def test_stored_samples_reach_a_collate_function(context):
    np.savez("x.npz", x=np.full((8, 2), 3, np.int16))
    assert main(["shard", "x.npz", "--out", "shards", "--shards", "1"]) == 0
    data = {"train": "shards", "collate": f"{FILE}:scale", "collate_args": {"factor": 2.0}}
    assert train(settings("run", model="Mean", data=data, optim={"lr": 0.5}), context)[0][0] == 6
    np.savez("x.npz", x=np.full((9, 2), 3, np.int16))
    assert main(["shard", "x.npz", "--out", "longer", "--shards", "1"]) == 0
    with raises(ConfigError, setting="data.train"):
        train(settings("run", model="Mean", data=data | {"train": "longer"}), context, resume=True)


@pytest.mark.ci("broken-0", "fatal-1")
@pytest.mark.slow
@pytest.mark.parametrize(("fault", "workers"), [("broken", 0), ("broken", 2), ("fatal", 1)])
def test_a_failed_read_names_its_sample_and_keeps_the_checkpoint(context, fault, workers):
    expected = train(settings("straight"), context)
    train(settings("run", train={"epochs": 1}), context)
    failing = settings("run", data={"train_args": {fault: 17}, "workers": workers})
    with raises(DataError, match="sample 17 "):
        train(failing, context, resume=True)
    np.testing.assert_equal(train(settings("run"), context, resume=True), expected)


@pytest.mark.ci
def test_resuming_rejects_another_length_and_warns_of_other_arguments(context):
    train(settings("run", train={"epochs": 1}), context)
    with raises(ConfigError, setting="data.train", match="27"):
        train(settings("run", data={"train_args": {"size": 27}}), context, resume=True)
    notes = []
    train(settings("run", data={"train_args": {"broken": 99}}), context, resume=True, notes=notes)
    assert any(note.startswith("warning") and "data.train" in note for note in notes)


@pytest.mark.parametrize(
    ("setting", "job"),
    [
        ("data.weights", {"data": {"weights": [1, 2]}}),
        ("data.train", {"data": {"train": [f"{FILE}:Noisy", "shards"]}}),
        ("data.train", {"model": "mlp"}),
        ("data.train", {"model": "mlp", "data": {"train": 16}}),
        ("data.train_args", {"data": {"train": 16, "train_args": {"size": 3}}}),
        ("data.label", {"data": {"label": "y"}}),
        ("data.collate", {"data": {"collate": "collate"}}),
        (
            "data.collate",
            {"dataset": "Images", "model": "mlp", "data": {"collate": f"{FILE}:scale"}},
        ),
        ("stage.folder", {"stage": {"folder": "copies"}}),
    ],
)
def test_settings_that_cannot_work_are_rejected_by_name(context, setting, job):
    with raises(ConfigError, setting=setting):
        train(settings("run", **job), context)


def test_stored_settings_run_no_dataset_without_consent():
    Path("foreign.py").write_text("open('ran', 'w')\nsamples = [1, 2]\n")
    for key, value in ("train", ["foreign.py:samples"]), ("collate", "foreign.py:samples"):
        for checksums in {}, {"code": {key: ""}}, {"code": {key: "0" * 64}}, {"code": 3}:
            config = build_config(
                distrust({"data": {"train": "shards", key: value} | checksums}), ""
            )
            with pytest.raises(ConfigError):
                config.list_code()
    assert not Path("ran").exists()


def test_code_is_found_beside_the_settings_and_after_a_move(context):
    Path("project").mkdir()
    Path("project/job.toml").write_text('[data]\ntrain = "samples.py:Images"\n')
    shutil.copy(FILE, "project/samples.py")
    name = load_config("project/job.toml").data.train
    assert name == f"{Path.cwd()}/project/samples.py:Images"
    tree = settings("project/run", model="mlp", data={"train": "project/samples.py:Images"})
    train(tree, context)
    assert Path("project/run/code/samples.py").read_bytes() == Path(FILE).read_bytes()
    path = ckpt.find(Path("project").rename("moved") / "run")
    meta = ckpt.read_checkpoint(path).meta
    assert read_stored_config(meta, path).data.train == "moved/samples.py:Images"
    Path("moved/samples.py").unlink()
    read_stored_config(meta, path)  # a trained model does not need its dataset
