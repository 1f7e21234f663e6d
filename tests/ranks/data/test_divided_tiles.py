"""Several ranks divide the tiles of a volume, and write what one rank writes."""

import json
import shlex
from pathlib import Path

import h5py
import numpy as np
import pytest

torch = pytest.importorskip("torch")

import mpidl.torch  # noqa: E402
from mpidl.cli.main import main  # noqa: E402
from mpidl.errors import BackendError  # noqa: E402
from mpidl.inference.jobs.volumes import StreamedVolumeWork  # noqa: E402
from mpidl.nn.layers.tiled import Tiled  # noqa: E402

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2, 3), pytest.mark.ci]
SHAPE = (13, 9, 14)  # 3 x 2 x 3 tiles
TILES = 18
NETS = """
import torch

class Plain(torch.nn.Conv3d):
    def __init__(self):
        super().__init__(1, 2, 3, padding=1)

class Noisy(Plain):
    def forward(self, x):
        return super().forward(x) + torch.rand(())
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Two runs, and files with 1 and 5 volumes whose labels are the plain module's outputs."""
    context = mpidl.init()
    folder = Path(context.bcast_object(str(tmp_path_factory.mktemp("tiles")), str))
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        if context.is_root:
            Path("tile_nets.py").write_text(NETS)
        context.barrier()
        patch.syspath_prepend(folder)
        import tile_nets

        torch.manual_seed(0)
        small, x = torch.randn(2, 1, 6, 6, 6), torch.randn(5, 1, *SHAPE)
        for name in ("Noisy", "Plain"):
            net = getattr(tile_nets, name)().eval()
            mpidl.torch.save_model(name, net, small, net(small).detach())
        x, y = (values.detach().movedim(1, -1).numpy() for values in (x, net(x)))
        if context.is_root:
            np.savez("1.npz", x=x[:1], y=y[:1])
            np.savez("5.npz", x=x, y=y)
            x[0, 5, 8, 7] = np.inf
            np.savez("bad.npz", x=x, y=y)
        context.barrier()
    return folder


@pytest.fixture
def predict(folder, context, monkeypatch):
    """Run `mpidl predict` on all ranks, or on each alone, and return the output's arrays."""
    monkeypatch.chdir(folder)

    def run(line, *, alone=False, status=0):
        out = f"rank{context.rank}.h5" if alone else "all.h5"
        context.barrier()
        with monkeypatch.context() as patch:
            if alone:
                patch.setattr("mpidl.cli.predict.init", context.alone)
            line = f"predict {line} --tile 7,6,6:1 --out {out} --overwrite --restart"
            assert main(shlex.split(line)) == status
        if status:
            return None
        context.barrier()
        with h5py.File(out) as file:
            return {name: file[name][()] for name in file}

    return run


@pytest.mark.core("1-")
@pytest.mark.parametrize("options", ["", "--metrics"])
@pytest.mark.parametrize("volumes", [1, 5])
def test_divided_tiles_give_the_results_of_pytorch(predict, context, monkeypatch, volumes, options):
    monkeypatch.setattr("mpidl.inference.results.spilled.BLOCK_BYTES", 5000)
    line = f"Plain {volumes}.npz {options}"
    expected = predict(line, alone=True)
    passes = []
    forward = Tiled.forward_tile
    monkeypatch.setattr(Tiled, "forward_tile", lambda *args: passes.append(1) or forward(*args))
    actual = predict(line)
    np.testing.assert_equal(actual, expected)
    np.testing.assert_allclose(actual["value"], np.load(f"{volumes}.npz")["y"], atol=1e-5)
    if volumes == 1:
        assert 0 < len(passes) - TILES // context.size <= 2  # the probes


@pytest.mark.parametrize("options", ["", "--metrics"])
def test_a_module_draws_the_same_numbers_on_each_rank(predict, options):
    line = f"Noisy 1.npz {options}"
    np.testing.assert_equal(predict(line), predict(line, alone=True))


def test_a_bad_tile_costs_only_its_volume(predict, context, capsys):
    predict("Plain bad.npz", status=1)
    assert not context.is_root or "sample 0" in capsys.readouterr().err
    actual = predict("Plain bad.npz --errors bad.jsonl")
    np.testing.assert_allclose(actual["value"], np.load("5.npz")["y"][1:], atol=1e-5)
    assert json.loads(Path("bad.jsonl").read_text())["sample"] == 0


@pytest.mark.parametrize("failing", [0, 1])
def test_an_error_of_one_rank_ends_the_job(predict, context, monkeypatch, capsys, failing):
    compute = StreamedVolumeWork._answer

    def fail_late(work, rows, request):
        if context.rank == failing and request["corner"][0]:
            raise BackendError("the GPU is lost", remedy="use another")
        return compute(work, rows, request)

    with monkeypatch.context() as patch:
        patch.setattr(StreamedVolumeWork, "_answer", fail_late)
        predict("Plain 1.npz", status=1)
    assert not context.is_root or "the GPU is lost" in capsys.readouterr().err
    actual = predict("Plain 1.npz")  # no message is left over
    np.testing.assert_allclose(actual["value"], np.load("1.npz")["y"], atol=1e-5)


@pytest.mark.ranks(1)
@pytest.mark.parametrize("index", ["None", "..., None", "None, ..., None"])
def test_an_array_without_an_axis_gets_the_reader_that_adds_it(predict, capsys, index):
    whole = np.load("1.npz")
    kept = {"None": np.s_[0], "..., None": np.s_[..., 0], "None, ..., None": np.s_[0, ..., 0]}
    np.savez("bare.npz", x=whole["x"][kept[index]])
    predict("Plain bare.npz", status=1)
    body = f"return {{'x': array[{index}]}}"
    assert f"{body} in a function for --open" in capsys.readouterr().err
    text = f"import numpy\ndef read(path):\n    array = numpy.load(path)['x']\n    {body}\n"
    Path(f"reader{len(index)}.py").write_text(text)
    actual = predict(f"Plain bare.npz --open reader{len(index)}.py:read")
    np.testing.assert_allclose(actual["value"], whole["y"], atol=1e-5)
