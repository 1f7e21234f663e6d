"""The training jobs of the manual and of examples/ pass `mpidl check` on 1, 2 and 3 ranks.

Their settings are as printed. Only the datasets are smaller, and downloads are replaced.
"""

import re
import shlex
import shutil
from functools import partial
from importlib.util import find_spec

import numpy as np
import pytest

from tests.jobs.helpers import mpidl
from tests.jobs.manual import inputs
from tests.jobs.manual.clone import make_clone, shrink
from tests.jobs.manual.pages import find_block
from tests.paths import ROOT
from tests.support.manual import custom_training, first_run, own_data, pytorch, routes

pytestmark = pytest.mark.skipif(not find_spec("torch"), reason="torch is not installed")
# The reasons for which a row may be skipped; none of them is a limit of the check
INAPPLICABLE = ("the job has only one rank", "the job has no held-out data")


def run_until_training(terminal, block):
    """Run the commands of a block that precede its training; return the arguments of that."""
    before, arguments = re.split(r"^.*mpidl (?:train|check) (.*)$", block.text, flags=re.M)[:2]
    terminal.run_pooled(before.replace(";\n", "; "))
    return arguments.partition("#")[0].split()


def first_example(excerpt, terminal):
    terminal.save("data/kjv.txt", inputs.corpus(2500))
    for name, sizes in first_run.SMALLEST[excerpt].items():
        if name.endswith(".py"):
            shrink(terminal, name, **sizes)
    return run_until_training(terminal, find_block(first_run.PAGE, excerpt))


def fashion_mnist(name, terminal):
    terminal.run("make data")
    return [f"examples/fashion-mnist/{name}.toml"]


def digits(terminal):
    terminal.run("make data/digits/train/manifest.json")
    return ["examples/digits/run.toml"]


def minimal(terminal):
    terminal.run("make data")
    return ["examples/minimal/run.toml"]


def ratings(terminal):
    shrink(terminal, "ratings/make_data.py", ratings=6000)
    return run_until_training(
        terminal, find_block("docs/reference/embeddings.md", "examples/ratings")
    )


def surrogate(terminal):
    shutil.copytree(ROOT / "examples/surrogate", terminal.folder, dirs_exist_ok=True)
    return ["run.toml"]


def radiation(terminal):
    temperature, soot = np.random.default_rng(0).uniform([600, 0.1], [2600, 2], (400, 2)).T
    cells = {"temperature": temperature, "soot": soot, "emission": soot * temperature**4}
    np.savez("cells.npz", **cells)
    roles = "--feature temperature --feature soot --label emission"
    terminal.prepare(f"shard cells.npz {roles} --split 0.9,0.1 --out cells")
    terminal.prepare("init cells --out radiation.toml")
    settings = "train.precision=float64", "sync.algorithm=ring", 'data.log=["soot", "emission"]'
    return ["radiation.toml", *(f"--set={setting}" for setting in settings)]


def tensor_basis(terminal):
    shutil.copytree(ROOT / "examples/tensor-basis", terminal.folder, dirs_exist_ok=True)
    block = find_block("examples/tensor-basis/README.md", "mpidl train")
    return [*run_until_training(terminal, block), "--set=train.epochs=2"]


def plume(terminal):
    block = find_block("docs/reference/simulations.md", "mpidl index data/plume")
    commands = block.text.partition("mpirun -n 2 mpidl train")[0]
    terminal.run(commands.replace("plume.py", shlex.quote(str(ROOT / "examples/toolkit/plume.py"))))
    return ["examples/toolkit/plume.toml"]


def lora(terminal):
    pytest.importorskip("peft")
    from tests.support.generation.base_model import save_base

    save_base(base := terminal.folder / "base")
    return [
        "examples/lora/run.toml",
        f"--set=model.base={base}",
        f"--set=data.train_args.base={base}",
    ]


def module(terminal):
    for name, excerpt in zip(pytorch.NAMES, pytorch.FILES.values(), strict=True):
        terminal.save(name, find_block(pytorch.PAGE, excerpt))
    return run_until_training(terminal, find_block(pytorch.PAGE, "python data.py"))


def custom_step(terminal):
    for name, excerpt in custom_training.FILES.items():
        terminal.save(name, find_block(custom_training.PAGE, excerpt))
    return ["run.toml"]


def readme(terminal):
    routes.copy_files(terminal)
    return run_until_training(terminal, find_block("examples/README.md", "mpidl init"))


def net(terminal):
    routes.copy_files(terminal)
    return run_until_training(terminal, find_block("docs/reference/export.md", "train net.toml"))


def table(terminal):
    terminal.save("make_data.py", find_block("docs/guide/table.md", "columns = 2"))
    return run_until_training(terminal, find_block("docs/guide/table.md", "look plants.csv"))


def photos(terminal):
    inputs.write_photos(terminal.folder / "photos", 20)
    terminal.run_pooled(own_data.SHARD_PHOTOS)
    terminal.prepare("init data/photos")
    return ["run.toml"]


def text(terminal):
    terminal.save("book.txt", inputs.corpus(4000))
    return run_until_training(
        terminal, find_block("docs/reference/prediction.md", "init data/book")
    )


JOBS = {
    "minimal": minimal,
    **{name.split(".")[0]: partial(first_example, name) for name in first_run.SMALLEST},
    **{name: partial(fashion_mnist, name) for name in ("cnn", "mlp")},
    **{
        name: lambda terminal, name=name: [f"examples/{name}/run.toml"]
        for name in ("potential", "diffusion", "pinn")
    },
    "digits": digits,
    "plume": plume,
    "radiation": radiation,
    "ratings": ratings,
    "surrogate": surrogate,
    "tensor-basis": tensor_basis,
    **{job.__name__: job for job in (lora, module, custom_step, readme, net, table, photos, text)},
}


def test_every_file_of_examples_is_listed():
    files = [path for path in ROOT.glob("examples/*/*.toml") if path.name != "models.toml"]
    assert {path.parent.name if path.stem == "run" else path.stem for path in files} <= JOBS.keys()


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", JOBS)
def test_job_passes_on_1_2_and_3_ranks(terminal, monkeypatch, name):
    make_clone(terminal)
    monkeypatch.chdir(terminal.folder)
    arguments = JOBS[name](terminal)
    for ranks in (1, 2, 3):
        job = mpidl(ranks, "check", *arguments, "--json")
        assert job.status == 0, job.out + job.err
        for finding in job.result["checks"].values():
            assert finding["status"] == "passed" or finding["detail"] in INAPPLICABLE, finding
