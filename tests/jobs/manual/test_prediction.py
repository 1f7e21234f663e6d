"""docs/reference/prediction.md."""

from __future__ import annotations

import json
import shutil

import h5py
import numpy as np
import pandas as pd
import pytest
from PIL import Image

from tests.jobs.manual import inputs
from tests.jobs.manual.pages import checks
from tests.support.tiny_models import draw_texts, save_tiny

PAGE = "docs/reference/prediction.md"
PROMPT = "In the beginning"


@pytest.mark.slow
@checks(PAGE, book="book.txt", overview="mpidl quantize", shown="before: accuracy")
def test_overview_and_text_generation(terminal, book, overview, shown):
    folder, new = terminal.folder, inputs.plants(9, seed=1)
    terminal.save("book.txt", inputs.corpus(1200))
    assert f"\n{PROMPT}" in terminal.run_pooled(book)

    inputs.plants(150).to_csv(folder / "plants.csv", index=False)
    new.drop(columns="species").to_csv(folder / "new.csv", index=False)
    inputs.train_model(terminal, "mine", "plants.csv", '{ name = "mlp" }', "--label species")
    output = terminal.run_pooled(overview)
    terminal.assert_shown(shown, output)
    assert PROMPT in output and (folder / "model.onnx").is_file()
    with h5py.File(folder / "predictions.h5") as file:
        assert list(file["class_names"].asstr()[:][file["label"][:]]) == list(new["species"])
        assert list(file["sample"]) == list(range(9))
    assert terminal.prepare("evaluate small.h5")["accuracy"] > 0.9


@pytest.mark.slow
@checks(PAGE, outputs="top_k:5", metrics="--label truth", watch="--watch")
def test_outputs_metrics_and_watched_folder(terminal, outputs, metrics, watch):
    folder, scans = terminal.folder, inputs.vectors(12, classes=6, seed=1)
    inputs.prepare_run(terminal, epochs=6, classes=6)
    terminal.prepare("train run.toml")
    terminal.run_pooled(outputs)
    with h5py.File(folder / "p.h5") as file:
        assert file["top_label"].shape == file["top_probability"].shape == (120, 5)
        assert np.all(np.diff(file["top_probability"], axis=1) <= 0)
        assert file["embedding_dense1"].shape == (120, 16)
    (folder / "p.h5").unlink()

    np.savez(folder / "scans.npz", x=scans["x"], truth=scans["y"])
    output = terminal.run_pooled(metrics)
    with h5py.File(folder / "p.h5") as file:
        labels = file["label"][:]
    assert f"accuracy {100 * np.mean(labels == scans['y']):.2f} %" in output

    watcher = terminal.start(watch)
    watcher.wait_for((folder / "results").exists)
    with h5py.File(folder / "scan7.h5", "w") as file:
        file["x"] = scans["x"]
    shutil.move(folder / "scan7.h5", folder / "incoming")
    watcher.wait_for((folder / "results/scan7.h5.predictions.h5").exists)
    (folder / "incoming/STOP").touch()
    watcher.finish()
    with h5py.File(folder / "results/scan7.h5.predictions.h5") as file:
        np.testing.assert_array_equal(file["label"], labels)
    assert json.loads((folder / "results/predictions.jsonl").read_text())["samples"] == 12


@pytest.mark.slow
@checks(PAGE, commands="all-MiniLM")
def test_hugging_face_models(terminal, commands):
    """Folders of tiny models stand in for the hub names."""
    folder, texts = terminal.folder, draw_texts(40, longest=6)
    save_tiny(folder / "sentence-transformers/all-MiniLM-L6-v2", "BertModel")
    save_tiny(folder / "google/vit-base-patch16-224", "ViTForImageClassification")
    save_tiny(folder / "HuggingFaceTB/SmolLM2-135M-Instruct", "LlamaForCausalLM")
    inputs.write_photos(folder / "photos", 2)
    chats = [[{"role": "user", "content": text}] for text in texts]
    for name, field in {"texts": {"text": texts}, "chats": {"messages": chats}}.items():
        table = pd.DataFrame({"id": range(100, 140)} | field)
        table.to_json(folder / f"{name}.jsonl", orient="records", lines=True)
    terminal.run_pooled(commands)
    vectors = pd.read_parquet(folder / "vectors.parquet")
    replies = pd.read_json(folder / "replies.jsonl", lines=True)
    assert list(vectors["id"]) == list(replies["id"]) == list(range(100, 140))
    assert np.stack(vectors["embedding"]).shape == (40, 32) and replies["text"].any()
    classes = pd.read_csv(folder / "classes.csv")
    assert list(classes) == ["class", "sample", "key"]
    assert all((folder / "photos" / key).is_file() for key in classes["key"])


@pytest.mark.slow
@checks(PAGE, command="mpidl submit")
def test_submitted_prediction_skips_a_bad_sample(terminal, slurm, command):
    inputs.prepare_run(terminal)
    terminal.prepare("train run.toml")
    scans = inputs.vectors(12, seed=1)["x"]
    scans[5] = np.nan
    np.savez(terminal.folder / "scans.npz", x=scans)
    terminal.run(command)
    slurm.wait(slurm.jobs[0])
    samples = pd.read_parquet(terminal.folder / "scans.parquet")["sample"]
    assert list(samples) == [*range(5), *range(6, 12)]
    assert terminal.read_json("bad.jsonl")["sample"] == 5


@checks(PAGE, join="--join")
def test_predictions_joined_to_tables(terminal, join):
    folder = terminal.folder
    tables = [inputs.reactor(200, seed).rename(columns={"yield": "flow"}) for seed in (0, 1)]
    for name, table in zip(("may.csv", "june.csv"), tables, strict=True):
        table.to_csv(folder / name, index=False)
    inputs.train_model(terminal, "mine", "may.csv", '{ name = "mlp" }', "--label flow")
    terminal.run_pooled(join)
    joined = pd.read_csv(folder / "flow.csv")
    assert joined.drop(columns="flow_predicted").equals(pd.concat(tables, ignore_index=True))
    assert joined["flow"].corr(joined["flow_predicted"]) > 0.9


@checks(PAGE, program="_mask.png")
def test_masks_as_images(terminal, program):
    folder = terminal.folder
    image = np.random.default_rng(0).integers(0, 256, (40, 16, 16), dtype=np.uint8)
    np.savez(folder / "masks.npz", image=image, label=(image > 128).astype(np.uint8))
    inputs.train_model(terminal, "mine", "masks.npz", '{ name = "unet", channels = [8, 8] }')
    (folder / "new").mkdir()
    for number in range(2):
        Image.fromarray(image[number]).save(folder / f"new/cell{number}.png")
    terminal.prepare("predict runs/mine new --out p.h5")
    terminal.python(program)
    with h5py.File(folder / "p.h5") as file:
        np.testing.assert_array_equal(Image.open(folder / "cell1_mask.png"), file["label"][1])


@checks("docs/reference/generation.md", program="Engine(model)")
def test_generation_engine(terminal, program):
    assert terminal.python(program, "assert len(ended[0].tokens) == 9").endswith(") length\n")


CONVERTED = """
import numpy as np, onnxruntime
model = Model([Flatten(), Doubled(2)], task.input_shape, create_ops("numpy"))
model.parameters.initialize(seed=0)
program = build_onnx(model, task, dtypes={"image": "float32"})
session = onnxruntime.InferenceSession(program.SerializeToString())
x = np.random.default_rng(0).uniform(0, 255, (3, 28, 28)).astype(np.float32)
expected = model.forward(((x - 73) / 90).reshape(3, *task.input_shape), train=False)[0]
np.testing.assert_allclose(session.run(["raw"], {"image": x})[0], expected, atol=1e-4)
"""


@checks(
    "docs/reference/export.md",
    export="onnx.save",
    runtime="InferenceSession",
    converter="class Doubled",
)
def test_onnx(terminal, export, runtime, converter):
    terminal.python(export, converter, CONVERTED)
    output = terminal.python(runtime, "import sys; assert 'mpidl' not in sys.modules")
    assert "image tensor(uint8) ['batch', 28, 28]" in output
    assert output.count("'bag'") + output.count("'boot'") == 5
