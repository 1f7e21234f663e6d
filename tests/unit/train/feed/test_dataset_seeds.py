"""The random numbers and epochs of custom datasets, and their start-up comparison."""

from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

torch = pytest.importorskip("torch")

import mpidl  # noqa: E402
from mpidl import checkpoint as ckpt  # noqa: E402
from mpidl.base.log import route_messages  # noqa: E402
from mpidl.checkpoint.settings import read_stored_config  # noqa: E402
from mpidl.config import build_config  # noqa: E402
from mpidl.data.custom.dataset import CustomDataset  # noqa: E402
from mpidl.data.custom.reader import ReadJob  # noqa: E402
from mpidl.errors import ConfigError, DataError  # noqa: E402
from mpidl.inference.inputs.datasets import DataChoice, open_custom_reader  # noqa: E402
from mpidl.models.weights.module import refresh_module  # noqa: E402
from mpidl.train.feed.custom_data import open_custom_readers  # noqa: E402
from tests.support import custom_runs, seeded_datasets  # noqa: E402
from tests.support.custom_runs import start, train  # noqa: E402
from tests.support.raising import raises  # noqa: E402

pytestmark = pytest.mark.ci

FILE = seeded_datasets.__file__


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def settings(output, name, data=None, **sections):
    tree = custom_runs.settings(output, **sections)
    data = {"train": f"{FILE}:{name}"} | (data or {})
    return tree | {"data": data, "model": {"name": f"{FILE}:Regression"}}


def held_out(name, validation, test=None):
    data = {"validation": f"{FILE}:{name}", "validation_args": validation}
    return data | ({} if test is None else {"test": f"{FILE}:{name}", "test_args": test})


def open_splits(context, name, data=None):
    """Return the numbers in the inputs of each split, and the warnings of the comparison."""
    config = build_config(settings("run", name, data, train={"seed": 0}), "test")
    notes, numbers = [], {}
    with route_messages(notes.append):
        readers, _ = open_custom_readers(config, context, collates=True)
    for split, reader in readers.items():
        with closing(reader):
            numbers[split] = list_inputs(reader)
    overlaps = [reader.overlap for reader in readers.values() if reader.overlap]
    return numbers, [*overlaps, *(note for note in notes if "warning" in note)]


def list_inputs(reader):
    return reader.dataset.batch(range(len(reader)))[0].flatten().tolist()


@pytest.mark.core("masked_part-validation3-None")
@pytest.mark.parametrize(
    ("name", "validation", "test"),
    [
        ("Simulated", {"size": 20}, {"size": 10}),
        ("generate", {"size": 20}, {"size": 10}),
        ("part", {"number": 1}, {"number": 2}),
        ("masked_part", {"number": 1}, None),
    ],
)
def test_splits_share_no_number(context, name, validation, test):
    numbers, warnings = open_splits(context, name, held_out(name, validation, test))
    joined = [number for split in numbers.values() for number in split]
    assert len(set(joined)) == len(joined) and not warnings
    if name == "part":
        whole, _ = open_splits(context, "generate", {"train_args": {"size": 48}})
        assert sorted(joined) == sorted(whole["train"])


@pytest.mark.core("generate")
@pytest.mark.parametrize("name", ["Simulated", "generate"])
def test_evaluation_gets_the_held_out_samples_of_the_run(context, name):
    tree = settings("run", name, held_out(name, {"size": 9}), train={"epochs": 1})
    with closing(start(tree, context)) as trainer:
        trainer.run()
        expected = list_inputs(trainer.parts.data.held_out["validation"])
    path = ckpt.find(Path("run"))
    config = read_stored_config(ckpt.read_checkpoint(path).meta, path)
    typed = DataChoice.typed(f"{FILE}:{name}", {"size": 9})
    for choice in DataChoice.held_out(config.data, "run"), typed:
        assert list_inputs(open_custom_reader(config, choice, context, collates=True)) == expected


@pytest.mark.core
def test_fit_stores_other_draws_for_validation():
    class Draws(seeded_datasets.Table):
        def __getitem__(self, index):
            draws.append(torch.randn(4))
            return draws[-1], index % 2

    class HeldOut(Draws):
        def __getitem__(self, index):
            validation.append(super().__getitem__(index)[0][0].item())
            return draws.pop(), index % 2

    draws, validation = [], []
    mpidl.fit(Draws(), validation=HeldOut(8), model="mlp", epochs=1, batch_size=8, verbose=False)
    assert validation and set(validation).isdisjoint(x[0].item() for x in draws)


@pytest.mark.ci("nested")
@pytest.mark.slow
@pytest.mark.parametrize("name", ["nested", "curriculum_part"])
def test_workers_and_resuming_change_no_bit(context, name):
    notes = []
    expected = train(settings("straight", name), context, notes=notes)
    train(settings("run", name, {"workers": 2}, train={"max_steps": 2}), context, notes=notes)
    actual = train(settings("run", name, {"workers": 3}), context, resume=True, notes=notes)
    np.testing.assert_equal(actual, expected)
    assert not [note for note in notes if "warning" in note]


@pytest.mark.core
def test_owned_generators_draw_anew_for_each_sample_and_are_restored():
    samples = seeded_datasets.Transformed()
    samples.x.zero_()
    python = samples.transforms[0].python.getstate()
    dataset = CustomDataset(samples, "Transformed")
    draws = torch.cat([dataset.batch(range(24), epoch=epoch)[0] for epoch in (0, 1)])
    assert len(draws.unique()) == draws.numel()
    assert samples.transforms[0].python.getstate() == python


def test_workers_know_the_epoch_of_each_job_that_they_prefetch(context):
    config = build_config(settings("run", "curriculum_part", {"workers": 2}), "test")
    with closing(open_custom_readers(config, context, collates=True)[0]["train"]) as reader:
        epochs = [0, 0, 0, 1, 1, 1, 2, 0]
        batches = reader.stream(ReadJob([np.arange(2)], 5, epoch) for epoch in epochs)
        assert [batch[1][0] for (batch,) in batches] == epochs


@pytest.mark.core
def test_set_epoch_must_keep_the_length():
    class Growing(list):
        def set_epoch(self, epoch):
            self.append(epoch)

    with raises(DataError, match="length"):
        CustomDataset(Growing([1]), "Growing").read([0])


@pytest.mark.core
def test_legacy_seeds_are_those_of_release_0_4():
    dataset = CustomDataset(seeded_datasets.Simulated(), "Simulated", "data.validation")
    dataset.legacy_seeds = True
    assert dataset.read([3], seed=5, epoch=1)[0][0][0].item() == pytest.approx(1.1709479, abs=1e-6)


@pytest.mark.ci("Trainer")
@pytest.mark.slow
@pytest.mark.parametrize("caller", ["Trainer", "command"])
def test_a_resumed_run_keeps_its_shared_seeds(context, monkeypatch, caller):
    data = held_out("Simulated", {"size": 9})
    legacy = data | {"legacy_seeds": True}
    expected = train(settings("straight", "Simulated", legacy), context)
    assert train(settings("new", "Simulated", data), context)[1] != expected[1]
    train(settings("run", "Simulated", legacy, train={"max_steps": 2}), context)
    if caller == "Trainer":
        monkeypatch.setattr(custom_runs, "follow_checkpoint", lambda config, *_, **__: config)
    for limit in {"max_steps": 4}, {}:
        actual = train(settings("run", "Simulated", data, train=limit), context, resume=True)
    np.testing.assert_equal(actual, expected)


@pytest.mark.core("Counting-data5-again", "Table-data11-")
@pytest.mark.slow("Transformed-data8-")
@pytest.mark.parametrize(
    ("name", "data", "expected"),
    [
        ("Table", held_out("Table", {"size": 8}), "overlaps"),
        ("Table", held_out("Table", {"size": 8, "first": 16}), "overlaps"),
        ("Table", held_out("Table", {"size": 8, "first": 30}, {"first": 30}), "data.test overlaps"),
        ("Augmented", held_out("Augmented", {"size": 8}), "overlaps"),
        ("Gridded", held_out("Gridded", {"size": 8}), "overlaps"),
        ("Counting", {}, "again"),
        ("PerProcess", {"workers": 1}, "worker"),
        ("Augmented", held_out("Augmented", {"first": 24}), ""),
        ("Transformed", held_out("Transformed", {"first": 24}) | {"workers": 2}, ""),
        ("FewValued", held_out("FewValued", {"size": 8}), ""),
        ("Gridded", held_out("Gridded", {"first": 24}), ""),
        ("Table", held_out("Table", {"size": 1, "first": 24}), ""),
    ],
)
def test_the_comparison_reports_faults_and_nothing_else(context, name, data, expected):
    _, warnings = open_splits(context, name, data)
    assert [expected in warning for warning in warnings] == [True] * bool(expected)


@pytest.mark.parametrize(("scale", "is_reported"), [("1.0000002", False), ("1.01", True)])
def test_changed_samples_are_reported_on_resume(context, monkeypatch, scale, is_reported):
    train(settings("run", "External", train={"epochs": 1}), context)
    monkeypatch.setenv("SCALE", scale)
    notes, changes = [], {"accept_changes": is_reported}
    if is_reported:
        with raises(DataError, setting="data.train", match="accept_changes"):
            train(settings("run", "External"), context, resume=True)
    train(settings("run", "External", checkpoint=changes), context, resume=True, notes=notes)
    assert any("data.train has changed" in note for note in notes) == is_reported


def test_an_overlapping_validation_set_stops_a_new_run(context):
    data = held_out("Table", {"size": 8})
    with raises(ConfigError, setting="data.trust_held_out", match="overlaps"):
        train(settings("run", "Table", data), context)


@pytest.mark.slow
def test_a_moved_project_resumes_without_a_warning(context, monkeypatch, tmp_path):
    Path("first").mkdir()
    monkeypatch.chdir("first")
    train(settings("run", "Gridded", train={"epochs": 1}), context)
    monkeypatch.chdir((tmp_path / "first").rename(tmp_path / "second"))
    notes = []
    train(settings("run", "Gridded"), context, resume=True, notes=notes)
    assert not [note for note in notes if "warning" in note]


@pytest.mark.slow
def test_a_private_run_stores_no_sample_hashes(context):
    def stored(**sections):
        tree = custom_runs.settings("run", "Images", "mlp", train={"epochs": 1}, **sections)
        train(tree, context)
        return ckpt.read_checkpoint(ckpt.find(Path("run"))).meta.sample_hashes

    assert len(stored()["train"]) > 10
    assert not stored(privacy={"noise": 1.0, "clip": 1.0, "delta": 1e-3})


@pytest.mark.slow
def test_a_stuck_worker_is_named_and_a_spawned_one_works(context):
    watchdog = {"watchdog": 0.5}
    with raises(DataError, setting="data.workers", match="at sample"):
        train(settings("stuck", "Threaded", {"workers": 1}, sync=watchdog), context)
    data = {"collate": f"{FILE}:skip_damaged"}
    expected = train(settings("straight", "Threaded", data), context)
    spawned = settings("run", "Threaded", data | {"workers": 1, "start_method": "spawn"})
    np.testing.assert_equal(train(spawned, context), expected)


def test_dropped_samples_have_no_weight(context):
    data = held_out("Damaged", {"first": 24, "size": 24})
    data |= {"collate": f"{FILE}:skip_damaged", "shuffle": False}
    tree = settings("run", "Damaged", data, train={"micro_batches": 2, "global_batch": 24})
    module = seeded_datasets.Regression()
    with closing(start(tree, context)) as trainer:
        module.load_state_dict(refresh_module(trainer.parts.model).state_dict())
        loss = trainer.run().quality.loss

    def load(size, *arguments):
        samples, collate = seeded_datasets.Damaged(*arguments), seeded_datasets.skip_damaged
        return list(torch.utils.data.DataLoader(samples, size, collate_fn=collate))

    optimizer = torch.optim.SGD(module.parameters(), lr=0.02)
    for batch in 2 * load(24):
        optimizer.zero_grad()
        module.training_step(batch).backward()
        optimizer.step()
    trained = refresh_module(trainer.parts.model).state_dict()
    torch.testing.assert_close(dict(trained), dict(module.state_dict()))
    assert loss == pytest.approx(module.training_step(load(24, 24, 24)[0]).item(), rel=1e-5)
