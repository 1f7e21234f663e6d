"""`model.weights` and `--weights` take the files that plain PyTorch saves."""

import argparse
import runpy
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

import mpidl
from mpidl.errors import CheckpointError, ConfigError, SecurityError
from mpidl.models.weights.state_dicts import is_pickled, match_state_names, read_state_dict
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    shard_arrays,
    train,
)

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.ci
NET = """
from torch import nn

class Net(nn.Module):
    def __init__(self, outputs=2, width=8):
        super().__init__()
        self.head = nn.Linear(width, outputs)
        self.body = nn.Sequential(nn.Linear(4, width), nn.BatchNorm1d(width), nn.ReLU())

    def forward(self, x):
        return self.head(self.body(x))
"""
X = np.random.default_rng(0).normal(size=(32, 4)).astype("f4")
MODEL = {"name": "net.py:Net", "weights": "old.pth", "allow_pickle": True, "kernels": "pytorch"}


def save_checkpoint(**options):
    """Write the code, the data, and a checkpoint of a wrapped module without its counters."""
    Path("net.py").write_text(NET)
    shard_arrays({"x": X, "y": (X[:, 0] > 0).astype(int)}, 16)
    net = runpy.run_path("net.py")["Net"](**options)
    state = {f"module._orig_mod.{k}": v for k, v in net.state_dict().items() if v.ndim}
    torch.save({"epoch": 3, "model_state_dict": state}, "old.pth")
    return net.eval()


@pytest.mark.core
@pytest.mark.parametrize("is_zip", [True, False])
def test_the_state_dict_is_found_within_a_checkpoint(is_zip):
    if not is_zip and torch.__version__ >= "2.16":
        pytest.skip("this PyTorch cannot read its legacy format safely")
    state = {"w": torch.ones(2)}
    other = {"w": torch.zeros(2)}
    optimizer = {"state": {0: other}, "param_groups": []}
    for content in (
        state,
        {"state_dict": state, "model": other},
        {"ema": {"state_dict": other}, "model": state},
        {"generator": state, "optimizer": optimizer, "loss": torch.ones(())},
        {"trainer": {"model": state, "step": 1}},
        {"trainer": {"net": state, "loss": torch.ones(())}, "hooks": {}},
        {"a": {"b": {"c": state}}, "too": {"deep": {"to": {"count": other}}}},
        {"state_dict": {"model": state, "step": 1}},
        {"state_dict": state | {"count": 3}},
        {"model": state | {"_extra_state": 3}, "net._extra_state": other},
    ):
        torch.save(content, "weights", _use_new_zipfile_serialization=is_zip)
        assert is_pickled("weights")
        assert read_state_dict(Path("weights"))["w"].tolist() == [1, 1]


@pytest.mark.core
def test_ambiguous_files_and_objects_are_rejected():
    state = {"w": torch.ones(2)}
    for content, cause in (
        ({"generator": state, "critic": state}, "generator, critic"),
        ({"model": state, "args": argparse.Namespace()}, "Namespace"),
        (torch.nn.ReLU(), "ReLU"),
        ([state], "list"),
        ({"w": "text"}, "cannot load the pickled weights: .*str"),
    ):
        torch.save(content, "old.pth")
        with pytest.raises(ConfigError, match=cause):
            read_state_dict(Path("old.pth"))


@pytest.mark.core
@pytest.mark.parametrize(
    ("name", "wanted"),
    [
        ("module.w", ["module.w", "w"]),
        ("module.module.w", ["module.w", "w"]),
        ("_orig_mod.module.w", ["w"]),
        ("model.body._orig_mod.w", ["body.w"]),
        ("body.w", ["body._orig_mod.w"]),
    ],
)
def test_no_more_prefixes_are_stripped_than_necessary(name, wanted):
    assert match_state_names([name], wanted) == {name: wanted[0]}


@pytest.mark.core
def test_a_prefix_is_stripped_only_from_all_names_and_never_merges_two():
    for names in ["module.w", "head.b"], ["_orig_mod.w", "w"], []:
        assert match_state_names(names, ["w", "b"]) == {name: name for name in names}


@pytest.mark.core
@pytest.mark.parametrize("has_hparams", [False, True])
def test_only_changed_hyperparameters_are_named(has_hparams, capsys):
    saved = {"rate": 1.0, "act": "gelu", "depth": 3, "name": "a b", "sizes": [1], "x": 1, "lr": 1}
    torch.save({"state_dict": {}, "hyper_parameters": saved}, "a.ckpt")
    now = {"rate": 1, "act": "relu", "depth": 2, "name": "", "sizes": (1,), "lr": 2}
    module = argparse.Namespace(**{"hparams": now} if has_hparams else now | {"hparams": {}})
    for compared in None, module:
        read_state_dict(Path("a.ckpt"), compared)
    advice = capsys.readouterr().err.partition("set ")[2]
    assert advice == "model.act=gelu model.depth=3 model.'name=\"a b\"'\n"


@pytest.mark.core
def test_safetensors_whose_length_looks_like_a_pickle():
    for name, start in ("a.bin", b"{}"), ("a.safetensors", b" {}"):
        Path(name).write_bytes(b"\x80\x02" + bytes(6) + start)
        assert not is_pickled(name) and not is_pickled("missing.pt")


@pytest.mark.core
@pytest.mark.parametrize("kernels", ["pytorch", pytest.param("mpidl", marks=pytest.mark.slow)])
def test_a_run_gets_a_new_head_and_outlives_the_file(kernels, capsys):
    old = save_checkpoint(outputs=5)
    Path("run.toml").write_text(
        'data.train = "data/train"\ntrain = {epochs = 1, global_batch = 8, output = "run"}\n'
        'optim.lr = 1e-9\nmodel = {name = "net.py:Net", weights = "old.pth", frozen = ["body"]}'
    )
    line = f"train run.toml --set model.kernels={kernels}"
    command(f"{line} --set model.allow_pickle=true")
    assert "differ: head.weight, head.bias\n" in "".join(capsys.readouterr())
    Path("old.pth").unlink()
    command(f"{line} --set train.epochs=2 --resume")
    new = mpidl.load("run").module
    assert torch.equal(new.body[0].weight, old.body[0].weight)
    assert new.head.weight.shape == (2, 8) and new.head.weight.std() > 0.05


@pytest.mark.core
def test_nothing_is_unpickled_without_consent(monkeypatch):
    save_checkpoint()
    monkeypatch.delattr(torch, "load")
    with pytest.raises(SecurityError, match="allow_pickle"):
        train(model=MODEL | {"allow_pickle": False})


@pytest.mark.slow
def test_a_hidden_layer_of_another_width_is_no_head():
    save_checkpoint(width=6)
    with pytest.raises(CheckpointError, match="shape"):
        train(model=MODEL)


@pytest.mark.slow
def test_inference_reads_the_same_files():
    old = save_checkpoint()
    np.save("x.npy", X)
    command("predict net.py:Net x.npy --weights old.pth --allow-pickle --out y.npz")
    with np.load("y.npz") as file:
        (outputs,) = (array for array in file.values() if array.ndim == 2)
    np.testing.assert_allclose(outputs, old(torch.from_numpy(X)).detach(), atol=1e-6)


@pytest.mark.slow
def test_a_module_keeps_its_own_argument_allow_pickle():
    save_checkpoint()
    Path("net.py").write_text(NET.replace("width", "allow_pickle"))
    train(model={"name": "net.py:Net", "allow_pickle": 3})
    assert mpidl.load("run").module.head.in_features == 3


@pytest.mark.core
def test_weights_are_loaded_safely_on_the_host_and_an_error_keeps_its_first_line(monkeypatch):
    Path("a.pt").touch()
    for text, cause in ("", "EOFError"), ("first\nsecond", "first"), ("a" * 400, "a" * 300):
        monkeypatch.setattr(torch, "load", load := Mock(side_effect=EOFError(text)))
        with pytest.raises(ConfigError) as caught:
            read_state_dict(Path("a.pt"))
        assert caught.value.what.endswith(f": {cause}")
    assert load.call_args.kwargs == {"map_location": "cpu", "weights_only": True}


@pytest.mark.core
def test_a_choice_among_several_state_dicts_is_logged(monkeypatch):
    monkeypatch.setattr("mpidl.models.weights.state_dicts.logger", logger := Mock())
    for keys in ["model"], ["ema", "model"]:
        torch.save({key: {"w": torch.ones(1)} for key in keys}, "a.pt")
        read_state_dict(Path("a.pt"), argparse.Namespace())
        assert str(logger.info.mock_calls).count("using model") == len(keys) - 1
