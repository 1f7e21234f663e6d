"""Runs that `mpidl init` writes for Hugging Face models, against transformers and PEFT."""

import json
import shutil
import tomllib
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.cli.main import main
from mpidl.config import load_config
from mpidl.errors import DataError
from mpidl.train.rehearsal import rehearse
from tests.jobs.helpers import has_line
from tests.support.raising import raises
from tests.support.tiny_models import TEMPLATE, WORDS, draw_texts, save_tiny
from tests.support.training.fine_tuning import LR, PLAIN, STEPS, load_reference, run, start
from tests.unit.finetune import bases
from tests.unit.finetune.bases import CLASSES, SAMPLES, pad, save_base, write_records

pytestmark = [
    pytest.mark.peer,
    pytest.mark.filterwarnings("ignore:The PEFT config"),
    pytest.mark.slow,
]
torch, transformers, peft = map(pytest.importorskip, ("torch", "transformers", "peft"))
LABELS = [number % len(CLASSES) for number in range(SAMPLES)]
USER_MODULE = """
import torch, transformers

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.model = transformers.AutoModel.from_pretrained("base", add_pooling_layer=False)
        self.head = torch.nn.Linear(self.model.config.hidden_size, 3)

    def forward(self, x):
        return self.head(self.model(x).last_hidden_state[:, 0])
"""


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch, context):
    monkeypatch.chdir(tmp_path)


def shard_chats(chats=None):
    write_records("chat.jsonl", [{"messages": chat} for chat in chats or bases.draw_chats()])
    run("shard chat.jsonl --out data")
    return bases.encode_chats(chats or bases.draw_chats())


def shard_pairs():
    pairs = [chat[-2:] for chat in bases.draw_chats()]
    records = [{"completion": a["content"], "prompt": q["content"], "label": 1} for q, a in pairs]
    write_records("pairs.jsonl", records)
    run("shard pairs.jsonl --out data")
    return bases.encode_chats(pairs)


def shard_reviews():
    texts = draw_texts(SAMPLES)
    rows = [f"{text},{CLASSES[label]}\n" for text, label in zip(texts, LABELS, strict=True)]
    Path("reviews.csv").write_text("".join(["review,mood\n", *rows]))
    run("shard reviews.csv --text review --label mood --out data")
    tokens = [[WORDS.index(word) for word in text.split()] for text in texts]
    mask = pad([[1] * len(row) for row in tokens], 0)
    return {"input_ids": pad(tokens, 0), "attention_mask": mask, "labels": torch.tensor(LABELS)}


def shard_images():
    images = bases.draw_images()
    np.savez("images.npz", x=images, y=np.array(LABELS))
    run("shard images.npz --label y --out data")
    pixels = np.float32((images / 255 - [0.2, 0.4, 0.6]) / [0.3, 0.2, 0.1])
    return {
        "pixel_values": torch.tensor(pixels).permute(0, 3, 1, 2),
        "labels": torch.tensor(LABELS),
    }


HEAD = {"num_labels": len(CLASSES), "ignore_mismatched_sizes": True}
CASES = {
    "chat": ("llama", shard_chats, "AutoModelForCausalLM", {}),
    "pairs": ("llama", shard_pairs, "AutoModelForCausalLM", {}),
    "texts": ("bert", shard_reviews, "AutoModelForSequenceClassification", HEAD),
    "decoder": ("llama", shard_reviews, "AutoModelForSequenceClassification", HEAD),
    "images": ("vit", shard_images, "AutoModelForImageClassification", HEAD),
}


@pytest.mark.parametrize(("lora", "micro_batches"), [(0, 4), (2, 2)])
@pytest.mark.parametrize("case", CASES)
def test_losses_equal_those_of_transformers(case, lora, micro_batches, capsys):
    kind, shard, auto, options = CASES[case]
    save_base("base", kind)
    inputs = shard()
    run(f"init data --model base --lora {lora}")
    trainer, recorder = start(f"train.micro_batches={micro_batches}", "optim.momentum=0")
    with closing(trainer):
        padding = {"pad_token_id": 0} if case == "decoder" else {}
        module = trainer.parts.model.layers[0].module
        reference = load_reference(auto, module, lora, **options, **padding)
        trainer.run()
    expected = bases.train_plainly(reference, inputs, STEPS, LR)
    assert [step.loss for step in recorder.steps] == pytest.approx(expected, abs=1e-5)
    assert "warning" not in capsys.readouterr().err
    if shard is shard_reviews:
        assert mpidl.load("run").module.class_names == list(CLASSES)


def test_lora_trains_a_float32_head_on_a_16_bit_base():
    save_base("base", "bert", dtype="bfloat16")
    shard_reviews()
    run("init data --model base --lora 2")
    trainer, recorder = start("model.dtype=auto")
    with closing(trainer):
        trained = dict(trainer.parts.model.layers[0].module.named_parameters())
        trainer.run()
    assert {p.dtype for p in trained.values() if p.requires_grad} == {torch.float32}
    assert any("pooler" in name and p.requires_grad for name, p in trained.items())
    assert recorder.steps[-1].loss < recorder.steps[0].loss


@pytest.mark.parametrize("architecture", ["DebertaV2ForMaskedLM", "T5ForConditionalGeneration"])
def test_an_exported_adapter_has_all_new_layers(architecture):
    save_tiny(Path("base"), architecture)
    write_records("texts.jsonl", [{"text": f"a {n} <end>", "label": n} for n in "bcd"])
    run("shard texts.jsonl --text text --label label --out data")
    run("init data --model base --lora 2")
    run("train run.toml --set train.output=run --set train.max_steps=1")
    run("export run adapter")
    trained, exported = (
        predictor.predict_records([predictor.prepare({"text": "a b <end>"})])["probability"]
        for predictor in map(mpidl.Predictor, ("run", "adapter"))
    )
    np.testing.assert_allclose(exported, trained, atol=1e-6)


def test_a_module_that_reads_hidden_states_resumes(capsys):
    write_user_run()
    hidden = "x, output_hidden_states=True).hidden_states[-1]"
    Path("net.py").write_text(USER_MODULE.replace("x).last_hidden_state", hidden))
    run("train run.toml --set train.output=whole --set train.micro_batches=2")
    run("train run.toml --set train.micro_batches=2 --set train.max_steps=1")
    run("train run.toml --set train.micro_batches=2 --resume")
    assert "hooks_installed" not in capsys.readouterr().err
    whole, parts = map(final_weights, ("whole", "runs/default"))
    assert all(parts[name].equal(whole[name]) for name in whole)


def write_user_run():
    save_base("base", "vit")
    Path("net.py").write_text(USER_MODULE)
    Path("run.toml").write_text(
        'data.train = "data"\nmodel.name = "net.py:Net"\ntrain = {epochs = 3, global_batch = 8}'
    )
    return shard_images()


def final_weights(folder):
    return mpidl.load(f"{folder}/checkpoints/step-{STEPS:08d}.h5").module.state_dict()


@pytest.mark.parametrize("change", ["moved", "replaced"])
@pytest.mark.parametrize("kind", ["full", "lora", "user"])
def test_a_run_resumes_and_opens_without_its_base(kind, change):
    if kind == "user":
        write_user_run()
    else:
        save_base("base", "llama")
        shard_chats()
        run(f"init data --model base --lora {2 * (kind == 'lora')}")
        Path("run.toml").write_text(Path("run.toml").read_text().replace("s = 10", f"s = {STEPS}"))
    Path("base/private.json").write_text("{}")
    run("train run.toml --set train.output=whole")
    run("train run.toml --set train.output=parts --set train.max_steps=1")
    expected = final_weights("whole")
    shutil.rmtree("base")
    if change == "replaced":
        save_base("base", "bert", template=None)
    with rehearse(load_config("run.toml", ["train.output=parts"]), 2, on_gpus=False):
        pass
    run("train run.toml --set train.output=parts --resume")
    for weights in map(final_weights, ("whole", "parts")):
        assert weights.keys() == expected.keys()
        assert all(weights[name].equal(expected[name]) for name in expected)
    (stored,) = mpidl.Predictor("parts").meta.pretrained.values()
    assert not (stored.unpack() / "private.json").exists()
    if change == "moved":  # a new run must not start from the placeholder weights
        run("train run.toml --set train.output=parts --overwrite", 1)


def test_a_module_gets_the_normalization_of_its_pretrained_model():
    pixels = write_user_run()["pixel_values"]
    run("train run.toml --set train.output=run")
    trained = mpidl.load("run")
    expected = trained.module(pixels).softmax(1).detach().numpy()
    np.testing.assert_allclose(trained.predict_proba(bases.draw_images()), expected, atol=1e-5)
    # A run that has used the statistics of the dataset keeps them.
    run("train run.toml --set data.normalize=field --set train.max_steps=1")
    run("train run.toml --resume")
    assert len(mpidl.Predictor("runs/default").spec.features[0].mean) == 1


def test_init_names_bad_records_and_truncates_only_on_request(capsys):
    save_base("base", "llama")
    chats = bases.draw_chats()
    chats[5][-1]["content"] = "a " * bases.CONTEXT + "h g"
    shard_chats(chats)
    run("init data --model base", 1)
    assert has_line(capsys.readouterr().err, "sample 5", "h g", "too long")
    run("init data --model base --truncate")
    assert tomllib.loads(Path("run.toml").read_text())["model"]["truncate"]
    run("train run.toml --set train.max_steps=1")
    with raises(DataError, match="sample 5"):
        trainer, _ = start("model.truncate=false")
        with closing(trainer):
            trainer.run()


@pytest.mark.parametrize(
    ("fault", "term"),
    [("template", "chat template"), ("pickle", "pickle"), ("code", "remote code")],
)
def test_init_rejects_unusable_models(fault, term, capsys):
    save_base("base", "llama", template=None if fault == "template" else TEMPLATE)
    shard_chats()
    if fault == "pickle":
        Path("base/model.safetensors").rename("base/pytorch_model.bin")
    if fault == "code":
        config = {"model_type": "custom", "auto_map": {"AutoConfig": "custom.Config"}}
        Path("base/config.json").write_text(json.dumps(config))
    assert main(["init", "data", "--model", "base"]) != 0
    assert term in capsys.readouterr().err
    assert not Path("run.toml").exists()


def test_only_a_stored_run_may_replace_a_remote_tokenizer(capsys):
    save_base("base", "bert")
    shard_reviews()
    run("init data --model base")
    run("train run.toml --set train.epochs=1")
    file = Path("base/tokenizer_config.json")
    remote = {"auto_map": {"AutoTokenizer": ["remote.Own", None]}, "tokenizer_class": "Own"}
    file.write_text(json.dumps(json.loads(file.read_text()) | remote))
    assert main(["train", "run.toml", "--set", "train.output=new"]) == 1
    assert "auto_map" in capsys.readouterr().err
    run("train run.toml --set train.epochs=2 --resume")


@pytest.mark.parametrize("count", [1, 3])
def test_very_few_records(count):
    chats = bases.draw_chats()[-count:]
    chats[0][-3]["weight"] = 0
    inputs = shard_chats(chats)
    expected = bases.train_plainly(save_base("base", "llama"), inputs, 1, LR)
    run("init data --model base")
    trainer, recorder = start("train.epochs=1")
    with closing(trainer):
        trainer.run()
    assert [step.loss for step in recorder.steps] == pytest.approx(expected, abs=1e-5)


def test_a_classifier_never_gets_a_random_backbone(capsys):
    save_base("base", "bert")
    shard_reviews()
    run("init data --model base")
    config = Path("base/config.json")
    config.write_text(json.dumps(json.loads(config.read_text()) | {"num_hidden_layers": 3}))
    assert main(["train", "run.toml"]) != 0
    assert has_line(capsys.readouterr().err, "lack", "layer.2")


def test_init_rejects_a_validation_set_with_other_classes(capsys):
    save_base("base", "bert")
    shard_reviews()
    Path("other.csv").write_text("review,mood\na,good\nb,plain\n")
    run("shard other.csv --text review --label mood --out other")
    run("init data --model base --validation other", 1)
    assert "--like" in capsys.readouterr().err
    run("shard other.csv --like data --out other --overwrite")
    run("init data --model base --validation other")
    assert load_config("run.toml").task.best == "accuracy"


def evaluate(capsys, command):
    capsys.readouterr()
    run(f"evaluate {command} --json")
    return json.loads(capsys.readouterr().out)["loss"]


@pytest.mark.parametrize(
    "names",
    [
        *("title,text", "text,body", "title,text_pair", "text,text_pair"),
        *("prompt,response", "question,completion"),
    ],
)
def test_a_file_is_read_with_the_fields_of_the_training_data(names, capsys):
    is_pair, (first, second) = "text" in names, names.split(",")
    save_base("base", "bert" if is_pair else "llama")
    columns = zip(draw_texts(SAMPLES), draw_texts(SAMPLES, seed=1), LABELS, strict=True)
    records = [{first: a, second: b} | ({"label": n} if is_pair else {}) for a, b, n in columns]
    write_records("all.jsonl", records)
    run(f"shard all.jsonl --text {names} --out data" + " --label label" * is_pair)
    run("init data --model base")
    run("train run.toml --set train.output=run --set train.max_steps=1")
    expected = evaluate(capsys, "run --data data")
    assert evaluate(capsys, "run --data all.jsonl") == pytest.approx(expected, abs=1e-6)
    if absent := {"title,text": "'title'", "text,text_pair": "'text_pair'"}.get(names):
        write_records("half.jsonl", [{"text": "a"}])
        run("predict run half.jsonl --out half.csv", 1)
        assert absent in capsys.readouterr().err
        run("evaluate base --data data", 1)
        assert "stored dataset" in capsys.readouterr().err


@pytest.mark.parametrize("colors", ["rgb", "gray"])
def test_image_files_are_converted_like_the_training_data(colors, capsys):
    from PIL import Image, ImageOps

    save_base("base", "vit")
    for number, pixels in enumerate(bases.draw_images()):
        (folder := Path("photos", CLASSES[LABELS[number]])).mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).resize((60, 24)).save(file := folder / f"{number}.png")
    run(f"shard photos --size 16 --colors {colors} --out data")
    run("init data --model base")
    run("train run.toml --set train.output=run --set train.max_steps=1")
    expected = evaluate(capsys, "run --data data")
    assert evaluate(capsys, "run --data photos") == pytest.approx(expected, abs=1e-6)
    # The server passes the bytes of a file.
    predictor = mpidl.Predictor("run")
    with Image.open(file) as photo:
        converted = photo.convert("L" if colors == "gray" else "RGB")
    images = file.read_bytes(), ImageOps.fit(converted, (16, 16), Image.Resampling.BILINEAR)
    served, plain = (predictor.prepare({"image": image}).inputs for image in images)
    assert served["pixel_values"].equal(plain["pixel_values"])


def test_the_tracked_state_does_not_grow_with_the_vocabulary():
    from mpidl.adapter.tracking.attributes import Attributes

    def count_bytes(words):
        module, tokens = torch.nn.Module(), ["a" * (length + 1) for length in range(words)]
        vocab = {token: number for number, token in enumerate(tokens)}
        module.tokenizer = transformers.GPT2Tokenizer(vocab, [("a", t) for t in tokens[:-1]])
        return sum(len(record.data) for record in Attributes(module).initial.values())

    assert count_bytes(300) - count_bytes(10) < 100


def test_trained_head_keeps_the_meaning_of_its_classes_and_the_run_its_template():
    names = {0: "Plain", 1: "Bad", 2: "Good"}
    model, tokenizer = save_tiny(Path("base"), "BertForSequenceClassification", id2label=names)
    texts = draw_texts(SAMPLES)
    rows = [{"a": "z", "b": [t], "y": CLASSES[n]} for t, n in zip(texts, LABELS, strict=True)]
    write_records("in.jsonl", rows)
    run(r"shard in.jsonl --template {a}\n{b[0]} --out data")
    run("init data --model base")
    run("train run.toml --set optim.lr=1e-9 --set train.epochs=1 --set train.output=run")
    run("predict run in.jsonl --out out.npz")
    with torch.no_grad():
        logits = torch.cat(
            [model(**tokenizer(f"z {t}", return_tensors="pt")).logits for t in texts]
        )
    with np.load("out.npz") as file:
        np.testing.assert_allclose(file["probability"], logits.softmax(1)[:, [1, 2, 0]], atol=1e-4)


@pytest.mark.parametrize("is_legacy", [False, True])
def test_plain_text_gets_an_end_token_and_experts_a_router_loss(is_legacy):
    model, _ = save_tiny(Path("base"), "MixtralForCausalLM", router_aux_loss_coef=0.5)
    write_records("in.jsonl", [{"text": "a b c"}] * SAMPLES)
    run("shard in.jsonl --text text --out data")
    run("init data --model base")
    line = "train run.toml --set optim.momentum=0" + "".join(
        f" --set {setting}" for setting in PLAIN
    )
    run(f"{line} --set train.max_steps=1" + " --set model.legacy_loss=true" * is_legacy)
    run(f"{line} --resume")
    tokens = torch.tensor([[5, 6, 7] if is_legacy else [5, 6, 7, 1]])
    inputs = {"input_ids": tokens, "labels": tokens, "output_router_logits": not is_legacy}
    bases.train_plainly(model, inputs, STEPS, LR)
    trained = mpidl.load("run").module.model
    torch.testing.assert_close(trained.state_dict(), model.state_dict(), rtol=1e-3, atol=1e-4)
