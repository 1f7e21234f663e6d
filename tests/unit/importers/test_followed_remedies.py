"""Each test makes a user's mistake, takes the remedy from the message, and checks the result."""

import re
from pathlib import Path

import h5py
import numpy as np
import pyarrow as arrow
import pytest
from pyarrow import parquet

from mpidl.data.schema.manifest import load_manifest
from tests.support.data.opened import read_all
from tests.support.tiny_models import save_tiny

SETTINGS = """
data.train = "data"
model = {name = "mlp", hidden = [4]}
train = {epochs = 1, global_batch = 8, output = "run"}
optim.lr = 1e-3
"""


def draw(*shape):
    return np.random.default_rng(shape).normal(size=shape).astype(np.float32)


def write_table(path="a.csv", **columns):
    rows = [columns, *zip(*columns.values(), strict=True)]
    Path(path).write_text("".join(",".join(map(str, row)) + "\n" for row in rows))


def write_arrays(path="a.h5", **arrays):
    with h5py.File(path, "w") as file:
        file.update(arrays)


def find_remedy(message, pattern):
    match = re.search(pattern, message.partition("what to do:")[2] or message)
    assert match, message
    return match[1]


@pytest.fixture
def regression(shell):
    """Write a.csv, its dataset, and run.toml."""
    a, b = draw(2, 24)
    write_table(a=a, b=b, y=a + b)
    shell("shard a.csv --out data")
    Path("run.toml").write_text(SETTINGS)


@pytest.mark.parametrize(
    "options", ["", "--label y --label target", "--label a --label target --stratify --split .5,.5"]
)
def test_a_second_label_does_not_become_an_input(shell, options):
    a, b = draw(2, 24)
    write_table(a=a, b=b, y=np.where(a > 0, "hot", "cold"), target=a)
    message = shell(f"shard a.csv {options} --out data", fails=True)
    drop = find_remedy(message, r"--label, and omit each other one with (--read \S+=drop)")
    shell(f"shard a.csv --label y {drop.replace('NAME', 'target')} --out data")
    assert load_manifest(Path("data")).fields["features"].columns == ("a", "b")


def test_a_former_label_does_not_become_an_input(shell):
    write_arrays(x=draw(24, 3), kind=np.arange(24) % 3, y=draw(24))
    shell("shard a.h5 --out data")
    Path("run.toml").write_text(SETTINGS)
    train = "train run.toml --set data.label=kind --set task.name=classification"
    options = find_remedy(shell(train, fails=True), r"with (--label .*=drop)")
    options = options.replace(", and omit a former label with", "").replace("NAME", "y")
    shell(f"shard a.h5 --out data --overwrite {options}")
    shell(train)
    assert set(load_manifest(Path("data")).fields) == {"x", "kind"}


def test_the_best_checkpoint_replaces_the_missing_last_one(shell, regression):
    train = "train run.toml --set data.validation=held_out"
    write_table("b.csv", a=draw(8), b=draw(1, 8)[0], y=draw(8))
    shell("shard b.csv --out held_out")
    shell(train)
    for path in Path("run/checkpoints").glob("step*"):
        path.unlink()
    train += " --set train.epochs=2"
    option = find_remedy(shell(f"{train} --resume", fails=True), "one: (.*) instead of --resume")
    assert "resuming at step 3" in shell(f"{train} {option}")


def test_a_class_without_samples_cannot_be_balanced(shell):
    write_table(a=draw(24), y=[0, 2, 3] * 8)
    shell("shard a.csv --out data")
    Path("run.toml").write_text(SETTINGS)
    train = "train run.toml --set data.balance=classes"
    setting = find_remedy(shell(train, fails=True), r"set (data.balance = \S+)")
    shell(f"{train} --set {setting.replace(' ', '')}")


@pytest.mark.parametrize("has_variable", [False, True])
def test_the_folder_for_copies_exists(shell, regression, monkeypatch, has_variable):
    pytest.importorskip("fsspec")
    monkeypatch.setenv("TMPDIR", str(Path.cwd()) if has_variable else "")
    train = f"train run.toml --set data.train={Path('data').absolute().as_uri()}"
    option = find_remedy(shell(train, fails=True), "(--set .*)")
    if has_variable:
        shell(f"{train} " + option.replace("\\$", "$"))  # as a shell passes it
    else:
        assert Path(option.partition("=")[2]).is_dir()


def test_samples_of_one_token(shell):
    np.save("x.npy", np.arange(24)[:, None] % 5)
    shell("shard x.npy --out data")
    Path("run.toml").write_text(SETTINGS.replace('"mlp", hidden = [4]', '"gpt", size = "tiny"'))
    train = "train run.toml --set task.name=language_model"
    command = find_remedy(shell(train, fails=True), "'mpidl (.*)'")
    Path("FILE.txt").write_text("a b c " * 200)
    shell(f"{command} --out data --overwrite")
    shell(train)


@pytest.mark.parametrize("axes", ["", "--axes sample,y,x,channel"])
def test_each_listed_axis_can_be_selected(shell, axes):
    write_arrays(u=draw(6, 8, 8, 2), y=draw(6))
    command = f"shard a.h5 --out data --overwrite {axes}"
    names = find_remedy(shell(f"{command} --isel depth=0", fails=True), "along (.*?);").split(", ")
    assert len(names) == (4 if axes else 1)
    for name in names:
        shell(f"{command} --isel {name}=0:1")
        assert read_all("data")["u"].size < 6 * 8 * 8 * 2
    fields = find_remedy(shell(f"{command} --isel v:x=0", fails=True), "one of (.*)")
    assert fields == "u, y"


def test_each_listed_group_and_shard_count_works(shell):
    write_arrays(u=draw(12, 3), site=np.arange(12) % 4, y=draw(12))
    command = "shard a.h5 --overwrite --out data"
    message = shell(f"{command} --split .5,.5 --group u", fails=True)
    names = find_remedy(message, "one of (.*)").split(", ")
    assert "u" not in names and "site" in names
    shell(f"{command} --split .5,.5 --group site")
    most = find_remedy(shell("shard a.h5 --out all --shards 50", fails=True), r"1 to (\d+)")
    shell(f"shard a.h5 --out all --shards {most}")


@pytest.mark.parametrize("kind", [arrow.float32(), arrow.float64(), arrow.int64()], ids=str)
def test_a_null_in_a_list_is_a_missing_value(shell, kind):
    def write(kind):
        lists = arrow.array([[1, 2], [3, None], [4, 5]], arrow.list_(kind))
        parquet.write_table(arrow.table({"x": lists, "y": [0.1, 0.2, 0.3]}), "a.parquet")

    write(kind)
    command = "shard a.parquet --out data"
    if kind == arrow.int64():
        assert "as floats" in shell(command, fails=True)
        write(arrow.float64())
    shell(f"{command} " + find_remedy(shell(command, fails=True), "add (--missing mean)"))
    np.testing.assert_array_equal(read_all("data")["x"], [[1, 2], [3, np.nan], [4, 5]])


def test_a_lead_time_in_a_table_allows_uneven_steps(shell):
    leads = np.geomspace(0.01, 1, 60)
    write_table(time=np.cumsum(leads) - leads, a=draw(60), lead=leads, y=draw(1, 60)[0])
    command = "shard a.csv --frames 3 --ahead 1 --overwrite --out data --feature a"
    assert "add it with --feature" in shell(command, fails=True)
    assert "lead times" not in shell(f"{command} --feature lead")


def test_masks_are_moved_and_named(shell):
    image = pytest.importorskip("PIL.Image")
    Path("photos").mkdir()
    for number in range(3):
        image.new("RGB", (4, 4)).save(f"photos/{number}.jpg")
        image.new("L", (4, 4), number % 2).save(f"photos/mask_{number}.png")
    message = shell("shard photos --masks photos --out data", fails=True)
    name = find_remedy(message, r"NAME.png or (\S+)")
    Path("masks").mkdir()
    for number in range(3):
        Path(f"photos/mask_{number}.png").rename(Path("masks", name.replace("NAME", str(number))))
    shell("shard photos --masks masks --out data")
    assert read_all("data")["mask"][:, 0, 0].tolist() == [0, 1, 0]


@pytest.mark.parametrize("rows", [4, 3])
def test_a_corrected_input_is_predicted(shell, regression, rows):
    shell("train run.toml")
    x = draw(4, 2)
    np.save("new.npy", np.where(np.arange(4)[:, None] == 3, np.nan, x))
    shell("predict run new.npy --out corrected.csv", fails=True)
    assert list(Path().glob("corrected*.partial"))
    np.save("new.npy", x[:rows])
    shell("predict run new.npy --out corrected.csv")
    shell("predict run new.npy --out fresh.csv")
    assert Path("corrected.csv").read_text() == Path("fresh.csv").read_text()


def test_an_output_of_another_task_is_omitted(shell, regression):
    shell("train run.toml")
    message = shell("predict run a.csv --out p.csv --output top_k:2", fails=True)
    assert find_remedy(message, "omit it; without (--output)")
    shell("predict run a.csv --out p.csv")


def test_an_empty_field_is_dropped(shell):
    write_arrays(x=draw(9, 3), z=np.full((9, 2), np.nan), y=draw(9))
    command = "shard a.h5 --missing mean --out data"
    option = find_remedy(shell(command, fails=True), "omit it with (.*?),")
    shell(f"{command} {option.replace('NAME', 'z')}")
    assert set(read_all("data")) == {"x", "y"}


MODULE = """
import torch

class Net(torch.nn.Linear):
    def __init__(self, width: int):
        super().__init__(width, 1)

    def training_step(self, batch):
        return ((self(batch["features"])[:, 0] - batch["label"]) ** 2).mean()

    def predict_step(self, batch):
        return {"y": self(batch["features"]).mean()}
"""


def test_a_missing_option_and_an_edited_module(shell, regression):
    pytest.importorskip("torch")
    Path("net.py").write_text(MODULE)
    settings = SETTINGS.replace('"mlp", hidden = [4]', '"net.py:Net"')
    Path("run.toml").write_text(settings)
    line = find_remedy(shell("train run.toml", fails=True), "add (.*) to the section")
    Path("run.toml").write_text(settings.replace('Net"', f'Net", {line.replace("...", "2")}'))
    shell("train run.toml")
    predict = "predict run data --out p.csv"
    option = find_remedy(shell(predict, fails=True), "(--code FILE.py:NAME)")
    Path("net.py").write_text(MODULE.replace('"]).mean()}', '"])[:, 0]}'))
    shell(f"{predict} {option.replace('FILE.py:NAME', 'net.py:Net')}")
    assert len(Path("p.csv").read_text().splitlines()) == 1 + 24


def test_a_loss_of_fields_is_replaced(shell, regression):
    message = shell("train run.toml --set loss.name=h1", fails=True)
    shell("train run.toml --set " + find_remedy(message, "set (.*)").replace(" ", ""))


def test_groups_of_two_dtypes_are_converted(shell):
    command = "shard a.h5 --feature run/*/x --out data"
    write_arrays(**{"run/a/x": draw(4, 3), "run/b/x": np.ones((4, 3), "i4")})
    assert "one dtype" in shell(command, fails=True)
    write_arrays(**{"run/a/x": draw(4, 3), "run/b/x": np.ones((4, 3), "f4")})
    shell(command)
    assert len(read_all("data")["x"]) == 8


@pytest.mark.ci
def test_an_image_of_16_bits_is_converted(shell):
    image = pytest.importorskip("PIL.Image")
    save_tiny(Path("vit"), "ViTForImageClassification")
    pixels = np.arange(256, dtype="u2").reshape(16, 16)
    image.fromarray(pixels * 256).save("a.png")
    dtype = find_remedy(shell("predict vit a.png --out p.csv", fails=True), r"of (uint\d+)")
    image.fromarray(pixels.astype(dtype)).save("a.png")
    shell("predict vit a.png --out p.csv")


def test_a_static_field_is_named_and_its_shape_is_shown(shell):
    write_arrays(land=draw(4, 8, 8), u=draw(4, 3, 8, 8, 1))
    shell("shard a.h5 --axes u=sample,time,y,x,channel --axes land=sample,y,x --out data")
    Path("run.toml").write_text(SETTINGS.replace('"mlp", hidden = [4]', '"unet", size = "tiny"'))
    train = "train run.toml --set task.name=rollout --set train.global_batch=4 --set task.static="
    name = find_remedy(shell(f"""{train}'["mask"]'""", fails=True), r"choose from (\w+)")
    assert "the model gets (n, 8, 8, 2)" in shell(f"""{train}'["{name}"]'""")


def test_a_part_of_files_without_parts_is_omitted(shell):
    write_arrays(**{"run/a/x": draw(4, 3), "run/b/x": draw(4, 3)})
    command = "shard a.h5 --feature run/*/x --out data"
    assert find_remedy(shell(f"{command} --part test", fails=True), "omit (--part)")
    shell(command)
