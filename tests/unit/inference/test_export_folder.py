"""Exported folders, against the trained module and against `save_pretrained`."""

import json
import shutil
from contextlib import closing
from pathlib import Path

import pytest

import mpidl
from mpidl import checkpoint as ckpt
from mpidl.cli.main import main
from tests.paths import ROOT
from tests.support.custom_runs import start
from tests.unit.finetune import bases

pytestmark = [
    pytest.mark.peer,
    pytest.mark.filterwarnings("ignore::UserWarning:peft"),
    pytest.mark.slow,
]
torch, transformers, peft = map(pytest.importorskip, ("torch", "transformers", "peft"))
from safetensors.torch import load_file  # noqa: E402

from tests.unit.inference.folder_modules import TOKENS, compute_logits  # noqa: E402

# Matrices of this size are not initialized or converted when the export builds the module.
SIZES = {"hidden_size": 128, "num_hidden_layers": 2, "num_attention_heads": 4}
TEXT = {"vocab_size": len(bases.WORDS), "bos_token_id": 1, "eos_token_id": 1, **SIZES}
DECODER = {"intermediate_size": 128, "num_key_value_heads": 2, **TEXT}
MODELS = {  # the class that is saved, its configuration, and the class that is trained
    "llama": ("CausalLM", {"tie_word_embeddings": True, "attention_bias": True, **DECODER}, None),
    "gpt2": ("CausalLM", TEXT, None),
    "mixtral": ("CausalLM", {"num_local_experts": 3, **DECODER}, None),
    "distilbert": ("MaskedLM", {"hidden_dim": 128, **TEXT}, "SequenceClassification"),
    "vit": ("ImageClassification", {"image_size": 8, "patch_size": 4, **SIZES}, None),
}


@pytest.fixture
def train(tmp_path, monkeypatch, context):
    """Return a function that trains a run on a bfloat16 base, and returns the trained model."""
    monkeypatch.chdir(tmp_path)

    def run(kind="llama", optim=None, **options):
        saved, sizes, trained = MODELS[kind]
        bases.save_base("base", "vit" if kind == "vit" else "llama")  # for its processor
        config = transformers.AutoConfig.for_model(kind, **sizes)
        auto = getattr(transformers, f"AutoModelFor{saved}")
        auto.from_config(config).bfloat16().save_pretrained("base")
        name = f"{ROOT}/tests/unit/inference/folder_modules.py:Tuned"
        settings = {
            "data": {"train": 2},
            "model": {"name": name, "auto": trained or saved, **options},
            "optim": {"name": "adamw", "lr": 0.01, "schedule": "constant", **(optim or {})},
            "train": {"epochs": 2, "global_batch": 2, "micro_batches": 1, "output": "run"},
        }
        with closing(start(settings, context)) as trainer:
            trainer.run()
        return trainer.parts.model.layers[0].module.model.eval()

    return run


def export(line, status=0):
    assert main(["export", "run", *line.split()]) == status


def read_weights(folder):
    return {k: v for file in Path(folder).glob("*.safetensors") for k, v in load_file(file).items()}


def load_model(folder, **options):
    architecture = json.loads(Path(folder, "config.json").read_text())["architectures"][0]
    load = getattr(transformers, architecture).from_pretrained
    model, report = load(folder, output_loading_info=True, **options)
    assert not any(report.values())
    return model


def generate(model):
    return model.generate(input_ids=TOKENS[:1], max_new_tokens=8, do_sample=False).tolist()


@pytest.mark.parametrize("kind", MODELS)
def test_a_folder_equals_that_of_save_pretrained_without_the_base(train, kind, capsys):
    trained = train(kind)
    trained.save_pretrained("expected")
    shutil.move("base", "moved")
    capsys.readouterr()
    export("tuned-0.1B --shard-mib 0.3")
    assert "warning" not in capsys.readouterr().err
    torch.testing.assert_close(read_weights("tuned-0.1B"), read_weights("expected"), rtol=0, atol=0)
    assert len(list(Path("tuned-0.1B").glob("*.safetensors"))) > 1
    for file in Path("expected").glob("*.json"):
        assert Path("tuned-0.1B", file.name).read_text() == file.read_text()
    processor = "preprocessor_config.json" if kind == "vit" else "chat_template.jinja"
    assert Path("tuned-0.1B", processor).read_text() == Path("moved", processor).read_text()
    assert compute_logits(load_model("tuned-0.1B")).equal(compute_logits(trained))


@pytest.mark.parametrize(
    "adapter", ["lora", "dora", "pissa", "bias", "embedding", "head", "tokens", "ia3"]
)
def test_a_merged_model_computes_the_trained_logits(train, adapter):
    trained = train(adapter=adapter)
    shutil.rmtree("base")
    export("merged --merge")
    merged = load_model("merged")
    torch.testing.assert_close(compute_logits(merged), compute_logits(trained), rtol=0, atol=1e-5)
    assert generate(merged) == generate(trained)


def test_a_16_bit_base_is_merged_in_float32_and_rounded_once(train):
    trained = train(adapter="lora", dtype="bfloat16")
    export("wide --merge")
    export("narrow --merge --dtype bfloat16")
    expected = trained.float().merge_and_unload().state_dict()
    for folder, dtype in ("wide", torch.float32), ("narrow", torch.bfloat16):
        rounded = {name: tensor.to(dtype) for name, tensor in expected.items()}
        torch.testing.assert_close(load_model(folder).state_dict(), rounded, rtol=0, atol=0)


@pytest.mark.parametrize("adapter", ["lora", "dora", "embedding", "head", "prompt"])
def test_an_adapter_is_exported_without_reading_the_base(train, adapter, monkeypatch, capsys):
    trained, sizes, read = train(adapter=adapter, dtype="bfloat16"), [], ckpt.StoredWeights.read

    def counting(*args):
        sizes.append((values := read(*args)).nbytes)
        return values

    monkeypatch.setattr(ckpt.StoredWeights, "read", counting)
    shutil.move("base", "moved")
    capsys.readouterr()
    export("adapter")
    assert "warning" not in capsys.readouterr().err
    assert 0 < sum(sizes) < Path("moved/model.safetensors").stat().st_size / 8
    loaded = peft.PeftModel.from_pretrained(load_model("moved"), "adapter")
    shutil.move("moved", "base")
    trained.save_pretrained("expected")
    torch.testing.assert_close(read_weights("adapter"), read_weights("expected"), rtol=0, atol=0)
    if adapter != "head":  # PEFT rounds the float32 head to the dtype of the base
        assert compute_logits(loaded).equal(compute_logits(trained))


def test_the_adapter_of_a_classifier_has_its_class_names(train):
    trained = train("vit", adapter="lora")
    export("adapter")
    assert mpidl.Predictor("adapter").class_names == list(trained.config.id2label.values())
    assert Path("adapter/labels.json").is_file()


def test_a_file_keeps_the_dtype_of_the_base_and_loads(train):
    expected = compute_logits(train(adapter="lora", dtype="bfloat16"))
    export("all.safetensors")
    assert {t.dtype for t in load_file("all.safetensors").values()} == {
        torch.bfloat16,
        torch.float32,
    }
    restarted = train(
        adapter="lora", dtype="bfloat16", weights="all.safetensors", optim={"lr": 1e-30}
    )
    assert compute_logits(restarted).equal(expected)


def test_the_tokenizer_of_the_module_and_the_moving_average(train):
    trained = train(change="token", optim={"ema": 0.5})
    export("raw --raw-weights")
    export("averaged")
    assert transformers.AutoTokenizer.from_pretrained("raw").encode("new") == [len(bases.WORDS)]
    expected = mpidl.load("run").module.model
    assert compute_logits(load_model("averaged")).equal(compute_logits(expected))
    assert compute_logits(load_model("raw")).equal(compute_logits(trained))
    assert not compute_logits(expected).equal(compute_logits(trained))


def test_overwriting_leaves_no_stale_weights(train, capsys):
    train(adapter="lora", change="scale")
    export("out", 1)
    assert "scale" in capsys.readouterr().err  # a trained parameter outside the model
    assert not list(Path().glob("*out*"))
    export("out --incomplete")
    Path("out/notes.txt").touch()
    export("out --merge --incomplete", 1)
    export("out --merge --incomplete --overwrite --shard-mib 0.3")
    export("out --merge --incomplete --overwrite")
    names = {file.name for file in Path("out").iterdir()}
    assert {name for name in names if "safetensors" in name} == {"model.safetensors"}
    assert "notes.txt" in names and "adapter_config.json" not in names
    export("out --incomplete --overwrite", 1)


@pytest.mark.parametrize(
    ("options", "line", "term"),
    [
        ({"change": "head"}, "out", "lm_head"),
        ({}, "out --merge", "--merge"),
        ({"adapter": "prompt"}, "out --merge", "--merge"),
        ({"adapter": "lora"}, "out --dtype float16", "--dtype"),
        ({"adapter": "lora"}, "out.safetensors --merge", "--merge"),
    ],
)
def test_an_impossible_export_writes_nothing(train, options, line, term, capsys):
    train(**options)
    export(line, 1)
    assert term in capsys.readouterr().err
    assert {path.name for path in Path().iterdir()} == {"base", "run"}
