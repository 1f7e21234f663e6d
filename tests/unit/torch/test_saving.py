"""Models of loops with `mpidl.torch`, as `mpidl export`, `predict` and `serve` take them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.errors import ConfigError, DataError
from mpidl.inference.predict import Predictor

torch = pytest.importorskip("torch")
import mpidl.torch as hvd  # noqa: E402

NET = """
import torch


class Net(torch.nn.Module):
    def __init__(self, width):
        super().__init__()
        self.look = torch.nn.Sequential(
            torch.nn.Conv2d(3, width, 3), torch.nn.BatchNorm2d(width), torch.nn.ReLU()
        )
        self.out = torch.nn.Linear(width, 4)

    def forward(self, x):
        return self.out(self.look(x).mean((2, 3)))
"""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.syspath_prepend(str(tmp_path))
    return tmp_path


def trained(module: Any, *x: Any) -> Any:
    """With running statistics that differ from those of a new module."""
    with torch.no_grad():
        module.train()(*x)
    return module


@pytest.mark.ci
def test_a_model_of_a_loop_is_exported_and_predicts(folder: Path) -> None:
    (folder / "own_net.py").write_text(NET)
    from own_net import Net  # type: ignore[import-not-found]

    x, y = torch.randn(8, 3, 6, 6), torch.arange(8) % 4
    module = trained(Net(5), x)
    hvd.save_model("runs/loop", module, x, y)
    assert module.training
    wanted = module.eval()(x).detach().numpy()
    stored = x.permute(0, 2, 3, 1).numpy()
    np.savez("new.npz", picture=stored)
    assert main(["predict", "runs/loop", "new.npz", "--out", "found.npz"]) == 0
    np.testing.assert_array_equal(np.load("found.npz")["label"], wanted.argmax(1))
    (folder / "own_net.py").unlink()  # the folder has all that is needed
    assert main(["export", "runs/loop", "loop.onnx"]) == 0
    session = pytest.importorskip("onnxruntime").InferenceSession("loop.onnx")
    given = {session.get_inputs()[0].name: stored}
    np.testing.assert_allclose(session.run(["raw"], given)[0], wanted, atol=1e-5)


class Two(torch.nn.Module):  # type: ignore[name-defined,misc]
    def __init__(self) -> None:
        super().__init__()
        self.out = torch.nn.Linear(5, 1)

    def forward(self, first: Any, second: Any) -> Any:
        return self.out(torch.cat([first, second], 1))


class Last(torch.nn.Module):  # type: ignore[name-defined,misc]
    """The last state of a recurrent layer."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = torch.nn.GRU(2, 3, batch_first=True)

    def forward(self, x: Any) -> Any:
        return self.inner(x)[0][:, -1]


nn = torch.nn
REAL, IDS = torch.randn(4, 2), torch.arange(20).reshape(4, 5) % 7
CASES: dict[str, tuple[Any, Any, Any]] = {
    "values": (nn.Linear(2, 1), REAL, torch.randn(4, 1)),
    "numbers": (nn.Sequential(nn.Linear(2, 1), nn.Flatten(0)), REAL, torch.randn(4)),
    "series": (Last(), torch.randn(4, 6, 2), torch.arange(4) % 3),
    "gray": (nn.Conv2d(1, 3, 3, padding=1), torch.randn(4, 1, 5, 6), torch.zeros(4, 5, 6).long()),
    "fields": (nn.Conv2d(2, 1, 1), torch.randn(4, 2, 5, 6), torch.randn(4, 1, 5, 6)),
    "volumes": (nn.Conv3d(2, 2, 1), torch.randn(4, 2, 3, 4, 5), torch.randn(4, 2, 3, 4, 5)),
    "words": (
        nn.Sequential(nn.Embedding(7, 4), nn.Flatten(), nn.Linear(20, 3)),
        IDS,
        torch.arange(4) % 3,
    ),
    "texts": (nn.Sequential(nn.Embedding(7, 4), nn.Linear(4, 7)), IDS, None),
    "two": (Two(), {"first": REAL, "second": torch.randn(4, 3)}, torch.randn(4, 1)),
    "shared norm": (
        trained(nn.Sequential(hvd.SyncBatchNorm(2), nn.Linear(2, 3)), REAL),
        REAL,
        torch.arange(4) % 3,
    ),
}


@pytest.mark.core("values")
@pytest.mark.ci("fields", "texts", "two")
@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_samples_and_targets_say_what_a_model_is_for(name: str) -> None:
    module, x, y = CASES[name]
    hvd.save_model("found", module, x, y)
    predictor = Predictor("found")
    fields = x if isinstance(x, dict) else {"x": x}
    arrays = {}
    for one in predictor.spec.features:
        given = fields[one.name]
        spatial = given.dim() > 3
        arrays[one.name] = (given.movedim(1, -1) if spatial else given).numpy()
        arrays[one.name] = arrays[one.name].reshape(4, *one.shape)
    with torch.no_grad():
        wanted = module.eval()(**x) if isinstance(x, dict) else module.eval()(x)
    wanted = wanted.movedim(1, -1) if wanted.dim() > 3 else wanted
    found = predictor.outputs(arrays)
    wanted = wanted[:, :-1] if name == "texts" else wanted  # nothing follows the last word
    np.testing.assert_allclose(found.reshape(wanted.shape), wanted, atol=1e-5)


@pytest.mark.ci
def test_files_without_a_model_say_how_to_add_it(capfd: pytest.CaptureFixture[str]) -> None:
    model = nn.Linear(2, 3)
    hvd.State("runs/loop", model=model).commit()
    torch.save(model.state_dict(), "best.pt")
    for name in ("runs/loop", "best.pt"):
        for command in (
            ["export", name, "x.onnx"],
            ["predict", name, "x.npz", "--out", "y.npz"],
            ["serve", name],
        ):
            assert main(command) == 1
            said = capfd.readouterr().err
            assert "mpidl.torch.save_model(" in said
    model.load_state_dict(torch.load("best.pt", weights_only=True))
    hvd.save_model("runs/loop", model, REAL, torch.arange(4) % 3)
    assert main(["export", "runs/loop", "x.onnx"]) == 0
    assert hvd.State("runs/loop", model=model).restore()


def test_raw_data_are_normalized_as_in_the_loop() -> None:
    hvd.init()
    raw = np.random.default_rng(0).integers(0, 256, (5, 4, 4, 3), np.uint8)
    mean, std = [120.0, 110.0, 100.0], [60.0, 50.0, 40.0]
    x = torch.from_numpy(((raw - mean) / std).astype(np.float32)).permute(0, 3, 1, 2)
    module = nn.Sequential(nn.Conv2d(3, 2, 4), nn.Flatten())
    wrapped = hvd.DistributedDataParallel(module)
    hvd.save_model("found", wrapped, x, torch.zeros(5, 2), mean=mean, std=std)
    np.save("raw.npy", raw)
    assert main(["predict", "found", "raw.npy", "--out", "found.npz"]) == 0
    np.testing.assert_allclose(np.load("found.npz")["value"], module(x).detach(), atol=1e-5)


class Operator(torch.nn.Module):  # type: ignore[name-defined,misc]
    def __init__(self) -> None:
        super().__init__()
        self.branch = nn.Linear(3, 2)
        self.trunk = nn.Linear(2, 2)

    def forward(self, u: Any, y: Any) -> Any:
        return self.branch(u) * self.trunk(y).tanh()


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(4))
def test_each_input_and_the_targets_are_scaled_by_name(seed: int) -> None:
    rng = np.random.default_rng(seed)
    widths = {"u": 3, "y": 2, "target": 2}
    names = [name for name in widths if not seed or rng.random() < 0.7]
    sizes = {name: rng.choice([1, widths[name]]) for name in names}
    mean = {name: rng.uniform(-50, 50, size) for name, size in sizes.items()}
    std = {name: rng.uniform(1, 9, size) for name, size in sizes.items()}
    x = {name: torch.randn(6, widths[name]) for name in ("u", "y")}
    module = Operator()
    scaled = x | {"target": module(**x).detach()}
    hvd.save_model("found", module, x, scaled["target"], mean=mean, std=std)
    raw = {n: t.numpy() * std.get(n, 1) + mean.get(n, 0) for n, t in scaled.items()}
    expected = raw.pop("target")
    np.testing.assert_allclose(Predictor("found").predict(raw)["value"], expected, atol=1e-3)


@pytest.mark.parametrize(
    "scaling", [{"mean": [1, 2]}, {"mean": {"v": 1}}, {"std": {"u": 0}}, {"std": {"y": [1, 2, 3]}}]
)
def test_a_scaling_that_fits_no_field_writes_nothing(scaling: dict[str, Any]) -> None:
    x = {"u": torch.ones(2, 3), "y": torch.ones(2, 2)}
    with pytest.raises(ConfigError, match=next(iter(scaling))):
        hvd.save_model("found", Operator(), x, torch.ones(2, 2), **scaling)
    assert not Path("found").exists()


class Unclear(torch.nn.Module):  # type: ignore[name-defined,misc]
    def __init__(self, width: int) -> None:
        super().__init__()
        self.inner = nn.Linear(2, width)
        self.scales = [torch.ones(1)]

    def forward(self, x: Any) -> Any:
        return self.inner(x) * self.scales[0]


@pytest.mark.ci
def test_a_model_that_no_file_makes_again_is_named(folder: Path) -> None:
    module, y = Unclear(3), torch.arange(4) % 3
    with pytest.raises(ConfigError, match=r"save_model: .*'scales'") as caught:
        hvd.save_model("found", module, REAL, y)
    assert "model=Unclear" in caught.value.remedy
    hvd.save_model("found", module, REAL, y, model={"name": Unclear, "width": 3})
    found = Predictor("found").outputs({"x": REAL.numpy()})
    np.testing.assert_allclose(found, module(REAL).detach(), atol=1e-6)
    with pytest.raises(ConfigError, match=r"outputs.*\(4,\)"):
        hvd.save_model("found", module, REAL, y, model={"name": Unclear, "width": 4})
    with pytest.raises(ConfigError, match=r"outputs.*\(3,\)"):
        hvd.save_model("found", nn.Linear(2, 3), REAL, torch.zeros(4, 5))
    (folder / "run" / "checkpoints").mkdir(parents=True)
    with pytest.raises(ConfigError, match="another folder"):
        hvd.save_model("run", module, REAL, y)


def test_torch_saves_a_module_that_has_a_distributed_optimizer(tmp_path: Path) -> None:
    module = torch.nn.Linear(2, 2)
    hvd.DistributedOptimizer(torch.optim.SGD(module.parameters(), lr=0.1))
    torch.save(module, tmp_path / "module.pt")
    assert torch.equal(torch.load(tmp_path / "module.pt", weights_only=False).weight, module.weight)


def test_missing_targets_are_named() -> None:
    with pytest.raises(DataError, match="y is required"):
        hvd.save_model("model", torch.nn.Linear(2, 3), REAL)
