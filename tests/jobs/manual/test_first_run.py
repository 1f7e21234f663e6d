"""The README's "Start" and examples/README.md.

The examples run as printed, on less data and for fewer epochs.
"""

from __future__ import annotations

import h5py
import numpy as np
import pytest

from tests.jobs.helpers import epochs_done
from tests.jobs.manual import inputs
from tests.jobs.manual.clone import make_clone, shrink
from tests.jobs.manual.pages import checks, find_block, shows
from tests.support.manual.first_run import PAGE, SMALLEST, final
from tests.support.manual.minimal import use_real_images


@pytest.fixture(autouse=True)
def clone(terminal):
    make_clone(terminal)


@checks("README.md", train="make train", shown="curves: runs/fashion-cnn/training.png; report:")
@checks(PAGE, same="make train", compare="fashion-slow")
def test_make_train_and_compare(terminal, train, shown, same, compare):
    terminal.draw_curves()
    command = terminal.text(train).splitlines()[0]  # without `make test`
    terminal.assert_shown(shown, terminal.run(command), r"accuracy \S+|step \d+")  # on tiny data
    assert terminal.text(same).split() == train.text.partition("#")[0].split()
    for name in ("checkpoints/best.h5", "metrics.jsonl", "config.json", "training.png"):
        assert (terminal.folder / "runs/fashion-cnn" / name).is_file()
    assert list((terminal.folder / "runs/fashion-cnn/tensorboard").iterdir())

    terminal.run_pooled(compare)
    report = (terminal.folder / "report.html").read_text()
    assert "fashion-cnn" in report and "fashion-slow" in report


@pytest.mark.slow
@shows("README.md", "curves: runs/fashion-cnn/training.png; report:")
def test_make_train_on_the_real_images(terminal):
    use_real_images(terminal)
    terminal.draw_curves()
    terminal.run("make train")


@pytest.mark.slow
@pytest.mark.parametrize("excerpt", SMALLEST)
def test_example_runs(terminal, excerpt):
    """The tests below train for longer, and check what each example learns."""
    terminal.save("data/kjv.txt", inputs.corpus(2500))
    for name, sizes in SMALLEST[excerpt].items():
        shrink(terminal, name, **sizes)
    assert epochs_done(terminal.run_pooled(find_block(PAGE, excerpt))) == 1


@pytest.mark.slow
@checks(PAGE, commands="augmented.toml")
def test_augmented_images(terminal, commands):
    shrink(terminal, "fashion-mnist/augmented.toml", epochs=2)
    output = terminal.run_pooled(commands)
    assert "resnet" in output and final(output, "loss") < 3


@pytest.mark.slow
@checks(PAGE, commands="king-james")
def test_language_model(terminal, commands):
    shrink(terminal, "king-james/run.toml", epoch_samples=960)
    terminal.save("data/kjv.txt", inputs.corpus(4000))
    assert final(terminal.run_pooled(commands), "bits per byte") < 4  # an untrained model needs 8


@pytest.mark.slow
@checks(PAGE, commands="diabetes")
def test_table_regression(terminal, commands):
    assert final(terminal.run_pooled(commands), "r2") == pytest.approx(0.36, abs=0.05)


@pytest.mark.slow
@checks(PAGE, commands="shapes")
def test_segmentation(terminal, commands):
    shrink(terminal, "shapes/make_data.py", count=400)
    shrink(terminal, "shapes/run.toml", epochs=3)
    assert final(terminal.run_pooled(commands), "mean iou") > 30


@pytest.mark.slow
@checks(PAGE, commands="sunspots")
def test_time_series(terminal, commands):
    assert final(terminal.run_pooled(commands), "r2") == pytest.approx(0.869, abs=0.05)


@pytest.mark.slow
@checks(PAGE, commands="burgers")
def test_neural_operator(terminal, commands):
    shrink(terminal, "burgers/make_data.py", samples=192, test_samples=32)
    shrink(terminal, "burgers/run.toml", epochs=6, width=16)
    assert final(terminal.run_pooled(commands), "relative l2") < 0.25


@pytest.mark.slow
@checks(PAGE, commands="vorticity")
def test_rollout(terminal, commands):
    shrink(terminal, "vorticity/make_data.py", samples=48, test_samples=8, frames=5, size=16)
    shrink(terminal, "vorticity/run.toml", epochs=4, width=12, modes=5)
    error = final(terminal.run_pooled(commands), "relative l2")
    with h5py.File(terminal.folder / "data/vorticity/test.h5") as file:
        frames = file["vorticity"][:].reshape(8, 5, -1)
    later = frames[:, 1:]
    standstill = np.linalg.norm(later - frames[:, :1], axis=2) / np.linalg.norm(later, axis=2)
    assert error < standstill.mean()
    with h5py.File(terminal.folder / "frames.h5") as file:
        assert len(file["value"]) == 8
