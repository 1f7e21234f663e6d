"""Batch jobs with tiny Hugging Face models, against transformers on one record at a time."""

import csv
import json
from pathlib import Path

import numpy as np
import pyarrow as arrow
import pytest
from pyarrow import parquet

from mpidl.cli.main import main
from mpidl.inference.runner import ModuleRunner
from tests.support.inference.jsonl import read_jsonl, write_jsonl
from tests.support.tiny_models import LENGTH, draw_texts, save_tiny

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.peer, pytest.mark.slow]


def test_classifier_predicts_and_evaluates_a_csv_file(command):
    names = {0: "sad", 1: "glad", 2: "mad"}
    model, tokenizer = save_tiny(Path("base"), "BertForSequenceClassification", id2label=names)
    texts, labels = draw_texts(70), np.arange(70) % 3
    with open("in.csv", "w", newline="") as file:
        rows = ((f"{n:03}", text, names[labels[n]]) for n, text in enumerate(texts))
        csv.writer(file).writerows([("review_id", "review", "label"), *rows])
    with torch.no_grad():
        logits = torch.cat([model(**tokenizer(t, return_tensors="pt")).logits for t in texts])
    command("predict base in.csv --out out.jsonl")
    rows = read_jsonl("out.jsonl")
    assert [row["review_id"] for row in rows] == [f"{n:03}" for n in range(70)]
    assert [row["class"] for row in rows] == [names[label] for label in logits.argmax(1).tolist()]
    np.testing.assert_allclose([row["probability"] for row in rows], logits.softmax(1), atol=1e-5)
    result = command("evaluate base --data in.csv")
    loss = torch.nn.functional.cross_entropy(logits, torch.tensor(labels)).item()
    assert result["loss"] == pytest.approx(loss, abs=1e-5)
    assert result["accuracy"] == np.mean(logits.argmax(1).numpy() == labels)
    pairs = zip(texts, labels, strict=True)
    write_jsonl("floats.jsonl", [{"text": text, "label": float(n)} for text, n in pairs])
    assert command("evaluate base --data floats.jsonl")["loss"] == pytest.approx(loss, abs=1e-5)


def test_truncation_resumes_a_job_that_a_long_text_has_stopped(command, monkeypatch):
    model, tokenizer = save_tiny(Path("base"), "BertModel")
    texts = draw_texts(100)
    texts[80] = "a b " * LENGTH
    write_jsonl("in.jsonl", [{"id": 1000 + n, "text": text} for n, text in enumerate(texts)])
    line = "predict base in.jsonl --out out.parquet"
    error = command(line, fails=True)
    assert "line 81" in error and "1080" in error and "--truncate" in error
    sizes, run = [], ModuleRunner.run

    def count(runner, method, batch, position):
        sizes.append(len(batch["input_ids"]))
        return run(runner, method, batch, position)

    monkeypatch.setattr(ModuleRunner, "run", count)
    command(f"{line} --truncate --batch-size 8")
    assert sum(sizes) < 50 and max(sizes) == 8
    table = parquet.read_table("out.parquet")
    assert json.loads(table.schema.metadata[b"prediction"])["truncate"]
    assert table["id"].to_pylist() == list(range(1000, 1100))
    limit = {"truncation": True, "max_length": LENGTH, "return_tensors": "pt"}
    with torch.no_grad():
        expected = [model(**tokenizer(t, **limit)).last_hidden_state[0].mean(0) for t in texts]
    np.testing.assert_allclose(table["embedding"].to_pylist(), np.stack(expected), atol=1e-5)


def test_generation_keeps_ids_skips_bad_records_and_resumes(command):
    model, tokenizer = save_tiny(Path("base"), "LlamaForCausalLM")
    chats = [[{"role": "user", "content": text}] for text in draw_texts(24)]
    rows = [{"id": f"q{n}", "messages": chat} for n, chat in enumerate(chats)]
    rows[3] = {"id": "q3", "prompt": chats[3][0]["content"]}
    rows[20], rows[21] = {"id": "q20", "prompt": "a " * LENGTH}, {"id": "q21", "messages": [1]}
    write_jsonl("in.jsonl", rows)
    line = "generate base --prompts in.jsonl --max-tokens 4 --temperature 0 --batch-size 4"
    assert "q20" in command(f"{line} --out out.jsonl", fails=True)
    assert "another generation" in command(f"{line} --out out.jsonl --seed 1", fails=True)
    assert command(f"{line} --out out.jsonl --errors bad.jsonl")["samples"] == 22
    assert [record["id"] for record in read_jsonl("bad.jsonl")] == ["q20", "q21"]
    expected = {}
    for number in (*range(20), 22, 23):
        inputs = tokenizer.apply_chat_template(
            chats[number], add_generation_prompt=True, return_tensors="pt", return_dict=True
        )
        tokens = model.generate(**inputs, max_new_tokens=4, do_sample=False)[0].tolist()
        reply = tokens[inputs["input_ids"].shape[1] :]
        expected[f"q{number}"] = tokenizer.decode([token for token in reply if token != 1])
    assert [(row["id"], row["text"]) for row in read_jsonl("out.jsonl")] == [*expected.items()]


def test_language_model_is_evaluated_on_texts(command):
    model, tokenizer = save_tiny(Path("base"), "LlamaForCausalLM")
    texts = [f"a {text}" for text in draw_texts(40)]
    Path("in.txt").write_text("\n".join(texts))
    encoded = [tokenizer(text, return_tensors="pt")["input_ids"] for text in texts]
    losses = [model(input_ids=ids, labels=ids).loss.item() for ids in encoded]
    expected = np.average(losses, weights=[ids.shape[1] - 1 for ids in encoded])
    assert command("evaluate base --data in.txt")["loss"] == pytest.approx(expected, abs=1e-5)


def test_folder_of_images_with_a_damaged_file(command):
    images = pytest.importorskip("PIL.Image")
    model, processor = save_tiny(Path("base"), "ViTForImageClassification")
    Path("photos").mkdir()
    pixels = np.random.default_rng(0).integers(0, 256, (3, 20, 24, 3), np.uint8)
    for number, image in enumerate(pixels):
        images.fromarray(image).save(f"photos/{number}.png")
    Path("photos/1.png").write_bytes(Path("photos/1.png").read_bytes()[:60])
    command("predict base photos --out out.jsonl --errors bad.jsonl")
    assert [record["id"] for record in read_jsonl("bad.jsonl")] == ["1.png"]
    rows = read_jsonl("out.jsonl")
    assert [row["key"] for row in rows] == ["0.png", "2.png"]
    with torch.no_grad():
        logits = model(**processor(images=list(pixels[::2]), return_tensors="pt")).logits
    np.testing.assert_allclose([row["probability"] for row in rows], logits.softmax(1), atol=1e-5)


def test_layouts_of_one_question_get_one_reply(command):
    save_tiny(Path("base"), "LlamaForCausalLM")
    chat = [{"role": "user", "content": "a b"}, {"role": "assistant", "content": "c c c"}]
    turns = [{"from": "human", "value": "a b"}, {"from": "gpt", "value": "d"}]
    line = "generate base --max-tokens 4 --temperature 0 --ignore-eos --prompts in.jsonl"
    replies = set()
    for record, options in (
        ({"prompt": "a b"}, "--prompts in.jsonl"),
        ({"messages": chat}, ""),
        ({"conversations": turns}, ""),
        ({"instruction": "a", "input": "b", "output": "c", "text": "a b c"}, ""),
        ({"custom_id": "r", "body": {"messages": chat[:1]}}, ""),
        ({"n": 1, "q": "a b", "a": "c"}, "--text q,a --read n=id"),
        ({"category": "math", "turns": ["a b", "c"]}, "--template {turns[0]}"),
    ):
        write_jsonl("in.jsonl", [record])
        replies |= {row["text"] for row in command(f"{line} {options}")["texts"]}
    assert len(replies) == 1
    assert "--template" in command(line, fails=True)  # the category is not a prompt


@pytest.mark.parametrize(("names", "labels"), [("CAB", [1, 2, 0]), ("xyz", [0, 1, 2])])
def test_classes_of_a_file_are_matched_by_name_or_else_by_position(command, names, labels):
    save_tiny(Path("base"), "BertForSequenceClassification", id2label=dict(enumerate("abc")))
    texts = draw_texts(3)
    write_jsonl("in.jsonl", [{"text": t, "label": n} for t, n in zip(texts, "abc", strict=True)])
    features = {"label": {"_type": "ClassLabel", "names": list(names)}}
    metadata = {"huggingface": json.dumps({"info": {"features": features}})}
    parquet.write_table(
        arrow.table({"text": texts, "label": labels}, metadata=metadata), "in.parquet"
    )
    line = "evaluate base --data in.parquet"
    if names == "xyz":
        assert "--by-position" in command(line, fails=True)
        line += " --by-position"
    assert command(line) == command("evaluate base --data in.jsonl")


def test_job_shows_its_input_counts_losses_and_keeps_all_ids(command, capsys):
    save_tiny(Path("base"), "BertModel")
    rows = [{"q_id": 1, "doc_id": "d", "query": "a", "text": t} for t in ("b ?", "a " * 99)]
    write_jsonl("in.jsonl", rows)
    assert main(["predict", "base", "in.jsonl", "--truncate", "--out", "out.jsonl", "--json"]) == 0
    out, err = capsys.readouterr()
    assert "ignored: query" in err and err.count("b <unk>") == 1
    assert json.loads(out)["truncated"] == json.loads(out)["unknown_tokens"] == 1
    assert [(row["q_id"], row["doc_id"]) for row in read_jsonl("out.jsonl")] == [(1, "d")] * 2


@pytest.mark.parametrize(
    ("config", "term"),
    [
        (
            {"model_type": "whisper", "architectures": ["WhisperForConditionalGeneration"]},
            "predict_step",
        ),
        (
            {"model_type": "llama", "architectures": ["MyForCausalLM"], "auto_map": {"a": "b"}},
            "remote",
        ),
    ],
)
def test_predict_and_init_reject_the_same_models(command, config, term):
    save_tiny(Path("base"), "LlamaForCausalLM")
    Path("base/config.json").write_text(json.dumps(config))
    write_jsonl("in.jsonl", [{"text": "a"}])
    command("shard in.jsonl --text text --out set")
    assert term in command("predict base in.jsonl --out out.jsonl", fails=True)
    assert term in command("init set --model base --out new.toml", fails=True)


@pytest.mark.parametrize("name", ["Bert", "Roberta", "XLMRoberta", "DistilBert", "MPNet"])
def test_packed_texts_get_the_embeddings_of_single_texts(command, name):
    model, tokenizer = save_tiny(Path("base"), f"{name}Model")
    texts = [*draw_texts(20, 28), "a <unk> <end> b"]  # these are padding tokens of some models
    write_jsonl("in.jsonl", [{"text": text} for text in texts])
    command("predict base in.jsonl --out out.npz")
    with torch.no_grad(), np.load("out.npz") as file:
        states = (model(torch.tensor([tokenizer.encode(t)])).last_hidden_state for t in texts)
        expected = torch.cat([state.mean(1) for state in states])
        np.testing.assert_allclose(file["embedding"], expected, atol=2e-5)


@pytest.mark.parametrize("kind", ["single", "multi"])
def test_the_metrics_of_a_multi_label_classifier_are_refused(command, capsys, kind):
    problem = f"{kind}_label_classification"
    save_tiny(Path("base"), "BertForSequenceClassification", problem_type=problem)
    write_jsonl("in.jsonl", [{"text": text, "label": 1} for text in draw_texts(3)])
    assert main(["evaluate", "base", "--data", "in.jsonl"]) == (kind == "multi")
    assert ("one class each" in capsys.readouterr().err) == (kind == "multi")
