"""Eight models train to the same losses and weights with the real CuPy as on the CPU."""

import h5py
import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.report.metrics import read_metrics
from tests.gpu.ptx.runs.helpers import WHOLE, interpret
from tests.support.commands import series
from tests.support.jobs.small_run import blobs, write

pytestmark = [pytest.mark.needs("cuda"), pytest.mark.timeout(3600)]

STEPS = 4  # eager, captured, and twice as a graph
CONFIG = """
[data]
train = "{data}"
[model]
name = "{model}"
{options}
[optim]
name = "sgd"
lr = 0.01
[train]
epochs = 1
global_batch = 16
micro_batches = {ranks}
log_every = 1
"""
MODELS = {
    "mlp": ("images", "hidden = [16]"),
    "cnn": ("images", "channels = [4, 8]\nhidden = [16]"),
    "resnet": ("images", "width = 4\ndepth = 10"),
    "vit": ("images", "width = 32\ndepth = 1\nheads = 2\npatch = 4"),
    "gpt": ("text", "width = 32\ndepth = 1\nheads = 2"),
    "unet": ("masks", "channels = [4, 8]\ngroups = 2"),
    "fno": ("masks", "width = 8\nmodes = 3\ndepth = 2"),
    "lstm": ("series", "units = 16\ndepth = 1"),
}
SAMPLE = [(70, 4, "mlp,cnn,lstm,fno"), (80, 1, "resnet,gpt,unet,fno"), (90, 2, "mlp,vit,cnn")]
EVERYTHING = [(90, 1), (70, 4), (80, 2)]


@pytest.fixture(scope="module")
def datasets(tmp_path_factory):
    folder, rng, count = tmp_path_factory.mktemp("data"), np.random.default_rng(3), 16 * STEPS
    images, waves = blobs(count, 0), series(count)
    images["image"] = images["image"][:, :8, :8]
    write(folder / "images", images)
    write(folder / "masks", images | {"label": rng.integers(0, 3, (count, 8, 8), dtype=np.uint8)})
    write(folder / "series", {"x": waves["x"], "label": waves["y"]})
    text = folder / "text.txt"
    text.write_text("".join(rng.choice(list("abcdef"), 17 * count + 1)))
    assert main(["shard", str(text), "--window", "17", "--out", str(folder / "text")]) == 0
    return folder


def read_losses(run):
    return [row["loss"] for row in read_metrics(run / "metrics.jsonl") if row["kind"] == "step"]


def read_weights(run):
    with h5py.File(max(run.rglob("step-*.h5"))) as file:
        return file["parameters"][()]


@pytest.mark.ci("70-2-mlp")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("architecture", "ranks", "models"),
    [(70, 2, "mlp"), *([(*case, ",".join(MODELS)) for case in EVERYTHING] if WHOLE else SAMPLE)],
)
def test_training_equals_the_cpu(datasets, tmp_path, architecture, ranks, models):
    configs = [tmp_path / f"{model}.toml" for model in models.split(",")]
    for config in configs:
        data, options = MODELS[config.stem]
        settings = {"data": datasets / data, "options": options, "ranks": ranks}
        config.write_text(CONFIG.format(model=config.stem, **settings))
    job = interpret(
        "-m", "tests.gpu.ptx.train", tmp_path, *configs, architecture=architecture, ranks=ranks
    )
    assert job.returncode == 0, job.stdout + job.stderr
    assert (job.stdout + job.stderr).count("PTX interpreter") == len(configs)
    for config in configs:
        cpu, gpu = (tmp_path / f"{config.stem}-{backend}" for backend in ("numpy", "cupy"))
        assert len(read_losses(gpu)) >= STEPS
        np.testing.assert_allclose(read_losses(gpu), read_losses(cpu), 1e-5, err_msg=config.stem)
        np.testing.assert_allclose(
            read_weights(gpu), read_weights(cpu), rtol=1e-5, atol=1e-6, err_msg=config.stem
        )
