"""The part of the trainer callbacks that depends on neither library."""

import os
from pathlib import Path

import pytest

from mpidl.errors import CheckpointError

torch = pytest.importorskip("torch")

from mpidl.launch import observer  # noqa: E402
from mpidl.torch.resume.interval import CommitInterval  # noqa: E402
from mpidl.torch.trainers.checkpoints import TrainerCheckpoints  # noqa: E402
from mpidl.torch.trainers.local import LoadedWeights, digest_parameters  # noqa: E402


def test_the_run_directory_leaves_a_saved_model_alone(tmp_path):
    (config := tmp_path / "config.json").write_text('{"model_type": "bert"}')
    with TrainerCheckpoints(tmp_path, Path.exists, torch.device("cpu"), CommitInterval(0, 0)):
        observer._current.close("finished")
    assert config.read_text() == '{"model_type": "bert"}'
    assert observer.count_jobs(tmp_path / "mpidl-run") == 1


@pytest.fixture
def checkpoints(tmp_path):
    with TrainerCheckpoints(tmp_path, Path.exists, torch.device("cpu"), CommitInterval(0, 1)) as it:
        observer._current.close("finished")
        yield it


@pytest.mark.parametrize("pattern", ["*.ckpt", "mpidl-*"])
def test_a_truncated_checkpoint_is_skipped_and_kept(checkpoints, pattern):
    checkpoints.begin(0, torch.nn.Identity(), None, lambda: None)
    for step in 1, 2:
        checkpoints.write_rank_state(step, {})
        torch.save(torch.ones(9), checkpoints.path_of(step) / "model.ckpt")
    os.truncate(*checkpoints.path_of(2).glob(pattern), 20)
    assert checkpoints.newest() == checkpoints.path_of(1)
    assert any(checkpoints.folder.glob("damaged-*/model.ckpt"))
    os.truncate(*checkpoints.path_of(1).glob(pattern), 0)
    with pytest.raises(CheckpointError):
        checkpoints.newest()


def test_nan_weights_are_not_saved(checkpoints):
    checkpoints.begin(0, module := torch.nn.Linear(1, 1), None, lambda: None)
    assert checkpoints.is_due(1)
    module.bias.data.fill_(torch.nan)
    assert not checkpoints.is_due(2)


def test_loaded_weights_are_put_back_only_if_they_are_the_trained_ones():
    module = torch.nn.Linear(2, 2)
    trained = digest_parameters(module)
    module.bias.data.neg_()  # as if the file had averages, which a start hook replaces
    loaded = LoadedWeights(module)
    for parameter in module.parameters():
        parameter.data.neg_()
    loaded.put_back(trained)
    assert digest_parameters(module) == trained
