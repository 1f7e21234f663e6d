"""Predictions of Hugging Face folders, against transformers on one unpadded record at a time."""

import io
import json

import numpy as np
import pytest

from mpidl.errors import CheckpointError, ConfigError, DataError, SecurityError
from mpidl.models.pretrained.processor import Processor, ProcessorSettings, open_tokenizer
from tests.support.inference.pretrained import opened, predict
from tests.support.raising import raises
from tests.support.tiny_models import LENGTH, TEMPLATE, draw_texts, make_tokenizer, save_tiny

pytestmark = [pytest.mark.peer, pytest.mark.slow]
torch = pytest.importorskip("torch")
TEXTS = draw_texts(9)
RECORDS = [{"text": text, "id": index} for index, text in enumerate(TEXTS)]


def run_alone(model, tokenizer, text):
    with torch.no_grad():
        return model(input_ids=torch.tensor([tokenizer(text)["input_ids"]]))


def assert_close(actual, expected):
    np.testing.assert_allclose(actual, np.asarray(expected), atol=1e-5, rtol=1e-5)


def edit(file, **changes):
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))


def add_modules(folder, **modules):
    entries = [{"path": "", "type": "sentence_transformers.models.Transformer"}]
    for number, (kind, config) in enumerate(modules.items(), 1):
        entries.append({"path": f"{number}_{kind}", "type": f"sentence_transformers.models.{kind}"})
        (folder / entries[-1]["path"]).mkdir(exist_ok=True)
        (folder / entries[-1]["path"] / "config.json").write_text(json.dumps(config))
    (folder / "modules.json").write_text(json.dumps(entries))


def test_a_plain_encoder_states_its_pooling(tmp_path, context, capsys):
    model, tokenizer = save_tiny(tmp_path, "BertForMaskedLM", shard="20KB")
    states = [run_alone(model.bert, tokenizer, text).last_hidden_state[0] for text in TEXTS]
    predictor = opened(tmp_path, context)
    assert predictor.about["pooling"] == "mean" and "mean" in capsys.readouterr().err
    assert_close(predict(predictor, RECORDS)["embedding"], [state.mean(0) for state in states])
    pools = {"cls": lambda s: s[0], "lasttoken": lambda s: s[-1], "max": lambda s: s.amax(0)}
    for mode, pool in pools.items():
        embeddings = predict(opened(tmp_path, context, pooling=mode), RECORDS)["embedding"]
        assert_close(embeddings, list(map(pool, states)))
    with raises(ConfigError, option="--pooling"):  # its weights are not in the file
        predict(opened(tmp_path, context, pooling="pooler"), RECORDS)


def test_the_modules_of_sentence_transformers(tmp_path, context):
    from safetensors.torch import save_file

    model, tokenizer = save_tiny(tmp_path, "BertModel")
    pooling = {"pooling_mode_mean_sqrt_len_tokens": True, "pooling_mode_cls_token": True}
    dense = {"activation_function": "torch.nn.modules.activation.Tanh"}
    add_modules(tmp_path, Pooling=pooling, Dense=dense, Normalize={})
    weight = torch.randn(5, 64) / 30
    save_file({"linear.weight": weight}, tmp_path / "2_Dense" / "model.safetensors")
    (tmp_path / "sentence_bert_config.json").write_text('{"max_seq_length": 6}')
    prompts = {"prompts": {"query": "q "}, "default_prompt_name": "query"}
    (tmp_path / "config_sentence_transformers.json").write_text(json.dumps(prompts))
    expected = []
    for text in TEXTS:
        states = run_alone(model, tokenizer, f"q {text}"[:11]).last_hidden_state[0]
        vector = (weight @ torch.cat([states[0], states.sum(0) / len(states) ** 0.5])).tanh()
        expected.append(vector / vector.norm())
    assert_close(predict(opened(tmp_path, context, truncate=True), RECORDS)["embedding"], expected)
    with raises(DataError, match="too long"):
        predict(opened(tmp_path, context), RECORDS)
    edit(tmp_path / "sentence_bert_config.json", modality_config={"message": {}})
    with raises(ConfigError, match="modality_config"):
        opened(tmp_path, context)
    add_modules(tmp_path, Pooling=pooling, LayerNorm={})
    with raises(ConfigError, match="LayerNorm"):
        opened(tmp_path, context)


@pytest.mark.parametrize("name", ["Bert", "GPT2"])  # the latter has no padding token
def test_text_classes(tmp_path, context, name):
    names = {0: "low", 1: "mid", 2: "high"}
    model, tokenizer = save_tiny(tmp_path, f"{name}ForSequenceClassification", id2label=names)
    logits = torch.cat([run_alone(model, tokenizer, text).logits for text in TEXTS])
    predictor = opened(tmp_path, context)
    outputs = predict(predictor, RECORDS)
    assert_close(outputs["probability"], logits.softmax(1))
    assert outputs["class"].tolist() == [names[label] for label in logits.argmax(1).tolist()]
    for record in ({"text": 3}, {"sentence": "a"}, {"text": "\ud800"}, {"text": "a " * 33}):
        with raises(DataError):
            predictor.prepare(record)


def test_images_use_the_models_processor(tmp_path, context):
    from PIL import Image

    model, processor = save_tiny(tmp_path, "ViTForImageClassification", num_labels=3)
    arrays = np.random.default_rng(0).integers(0, 256, (3, 20, 27, 3), np.uint8)
    images, file = [Image.fromarray(array) for array in arrays], io.BytesIO()
    images[2].save(file, "PNG")
    records = [{"image": image} for image in (arrays[0], images[1], file.getvalue())]
    with torch.no_grad():
        outputs = model(**processor(images, return_tensors="pt"))
        states = model.vit(**processor(images, return_tensors="pt")).last_hidden_state
    predictor = opened(tmp_path, context)
    assert_close(predict(predictor, records)["probability"], outputs.logits.softmax(1))
    embeddings = predict(opened(tmp_path, context, pooling="cls"), records)["embedding"]
    assert_close(embeddings, states[:, 0])
    for image in (b"no image", "a path", np.zeros((4, 4)), Image.new("I;16", (4, 4))):
        with raises(DataError):
            predictor.prepare({"image": image})


def test_either_encoder_of_clip(tmp_path, context):
    model, processor = save_tiny(tmp_path, "CLIPModel")
    images, texts = (
        np.arange(210, dtype=np.uint8).reshape(2, 5, 7, 3),
        [f"{t} <end>" for t in TEXTS],
    )
    with torch.no_grad():
        pixels = processor(list(images), return_tensors="pt")
        expected = {"image": model.get_image_features(**pixels).pooler_output}
    features = [run_alone(model.get_text_features, make_tokenizer(), text) for text in texts]
    expected["text"] = torch.cat([output.pooler_output for output in features])
    for modality, values in (("image", images), ("text", texts)):
        records = [{modality: value} for value in values]
        outputs = predict(opened(tmp_path, context, modality=modality), records)
        assert_close(outputs["embedding"], expected[modality])
    with raises(ConfigError, option="--modality"):
        opened(tmp_path, context)


@pytest.mark.parametrize("architecture", ["RobertaModel", "T5EncoderModel"])
def test_an_encoder_takes_texts_up_to_its_last_position(tmp_path, context, architecture):
    model, tokenizer = save_tiny(tmp_path, architecture)
    length = LENGTH - 1 if "Roberta" in architecture else 50  # it has no position for padding
    outputs = predict(opened(tmp_path, context, truncate=True), [{"text": "a " * 50}])
    states = run_alone(model, tokenizer, "a " * length).last_hidden_state
    assert_close(outputs["embedding"], states.mean(1))


def test_answers_under_a_template_that_renders_the_last_turn_differently(tmp_path, context):
    thinks = "{% if loop.last and m.role == 'assistant' %}z {% endif %}{{ m.content|trim }}<end>"
    save_tiny(
        tmp_path, "LlamaForCausalLM", template=TEMPLATE.replace("{{ m.content }} <end>", thinks)
    )
    turns = zip(["user", "assistant"] * 2, ["a b", "c\n", "d", "e f"], strict=True)
    processor = opened(tmp_path, context).processor
    encoded = processor.encode_record({"messages": [{"role": r, "content": c} for r, c in turns]})
    assert processor.decode([n for n in encoded["labels"] if n >= 0]) == "c <end> z e f <end>"


def test_answers_under_the_template_of_a_reasoning_model():
    template = TEMPLATE.replace("m.content", "m.content.split('</think>')[-1]")
    template = template.replace("<assistant>", "<assistant> z")  # opens a thinking block
    processor = Processor(ProcessorSettings("causal"), make_tokenizer(template))
    turns = zip(["user", "assistant"] * 2, ["a", "<think>b</think>c", "d", "e f"], strict=True)
    messages = [{"role": role, "content": content} for role, content in turns]
    labels = processor.encode_record({"messages": messages})["labels"]
    assert processor.decode([n for n in labels if n >= 0]) == "c <end> e f <end>"
    with raises(DataError, match="drops"):
        processor.encode_record({"messages": messages[:2]})


def test_a_language_model_scores_only_the_answers(tmp_path, context):
    model, tokenizer = save_tiny(tmp_path, "LlamaForCausalLM")
    turns = zip(["user", "assistant"] * 2, ["a b", "c", "d", "e f"], strict=True)
    messages = [{"role": role, "content": content} for role, content in turns]
    records = [{"messages": messages}, {"prompt": "a b", "completion": "c"}, {"text": "a b c"}]
    chat = "<user> a b <end> <assistant> c <end> <user> d <end> <assistant> e f <end>"
    expected = []
    for text, places in ((chat, [5, 6, 11, 12, 13]), (chat, [5, 6]), ("a b c", [1, 2])):
        scores, ids = run_alone(model, tokenizer, text).logits[0], tokenizer(text)["input_ids"]
        expected.append(-sum(scores[at - 1].log_softmax(0)[ids[at]] for at in places))
    outputs = predict(opened(tmp_path, context), records)
    assert_close(outputs["nll"], expected)
    assert outputs["tokens"].tolist() == [5, 2, 2]


@pytest.mark.host_only  # other kernels round differently in bfloat16
def test_an_adapter_keeps_the_dtype_of_its_base(tmp_path, context):
    peft = pytest.importorskip("peft")
    base, adapter = tmp_path / "base", tmp_path / "adapter"
    model, tokenizer = save_tiny(base, "LlamaForCausalLM", dtype="bfloat16")
    config = peft.LoraConfig(task_type="CAUSAL_LM", init_lora_weights=False)
    adapted = peft.get_peft_model(model, config).eval()
    adapted.save_pretrained(adapter)
    ids = torch.tensor([tokenizer("a b c d")["input_ids"]])
    predictor = opened(adapter, context)
    with torch.no_grad():
        loss = adapted(input_ids=ids, labels=ids).loss
    assert_close(predict(predictor, [{"text": "a b c d"}])["nll"], [3 * loss])
    assert predictor.digest != opened(base, context).digest
    edit(adapter / "adapter_config.json", target_modules=["o_proj"])
    with raises(ConfigError, match="missing adapter"):
        opened(adapter, context)
    base.rename(tmp_path / "moved")
    with raises(ConfigError, match="base model"):
        opened(adapter, context)


def test_the_adapter_of_a_classifier_brings_its_head(tmp_path, context):
    peft, transformers = map(pytest.importorskip, ("peft", "transformers"))
    base, adapter = tmp_path / "base", tmp_path / "adapter"
    _, tokenizer = save_tiny(base, "RobertaForMaskedLM")
    model = transformers.AutoModelForSequenceClassification.from_pretrained(base, num_labels=3)
    config = peft.LoraConfig(task_type="SEQ_CLS", init_lora_weights=False)
    adapted = peft.get_peft_model(model, config).eval()
    adapted.save_pretrained(adapter)
    logits = torch.cat([run_alone(adapted, tokenizer, text).logits for text in TEXTS])
    assert_close(predict(opened(adapter, context), RECORDS)["probability"], logits.softmax(1))
    (adapter / "labels.json").write_text('["low", "mid", "high"]')
    assert opened(adapter, context).class_names == ["low", "mid", "high"]


def test_pickles_and_remote_code_need_consent(tmp_path, context):
    model, _ = save_tiny(tmp_path, "BertModel")
    expected = predict(opened(tmp_path, context), RECORDS)["embedding"]
    (tmp_path / "model.safetensors").unlink()
    with raises(ConfigError, match="no weights"):
        opened(tmp_path, context)
    torch.save(model.state_dict(), tmp_path / "pytorch_model.bin")
    with raises(SecurityError, option="--allow-pickle"):
        opened(tmp_path, context)
    index = tmp_path / "model.safetensors.index.json"
    index.write_text('{"metadata": {}, "weight_map": {"a": "pytorch_model.bin"}}')
    with raises(CheckpointError, match="weight_map"):
        opened(tmp_path, context)
    index.unlink()
    predictor = opened(tmp_path, context, allow_pickle=True)
    assert_close(predict(predictor, RECORDS)["embedding"], expected)
    (tmp_path / "remote.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w')")
    classes = {"AutoModel": "remote.Model", "AutoConfig": "remote.Config"}
    for kind in ("bert", "unheard-of"):
        edit(tmp_path / "config.json", auto_map=classes, architectures=["Model"], model_type=kind)
        with raises(SecurityError, match="remote code"):
            opened(tmp_path, context, allow_pickle=True)
    assert not (tmp_path / "ran").exists()


def test_models_that_cannot_be_used(tmp_path, context):
    save_tiny(tmp_path, "BertModel", max_position_embeddings=LENGTH)
    messages = {"BertForSequenceClassification": "lack", "BertForQuestionAnswering": "supported"}
    for architecture, message in messages.items():
        edit(tmp_path / "config.json", architectures=[architecture])
        with raises(ConfigError, match=message):
            opened(tmp_path, context)
    with raises(ConfigError, option="--weights"):
        opened(tmp_path, context, weights="other.safetensors")


@pytest.mark.ci
def test_a_remote_tokenizer_is_replaced_only_for_a_trained_run(tmp_path, context):
    save_tiny(tmp_path, "BertModel")
    file = tmp_path / "tokenizer_config.json"
    edit(file, auto_map={"AutoTokenizer": ["remote.Own", None]})
    expected = open_tokenizer(tmp_path)(TEXTS[0])  # the class that it names is built in
    edit(file, tokenizer_class="Own")
    with raises(ConfigError, option="--trust-remote-code"):
        opened(tmp_path, context)
    assert open_tokenizer(tmp_path, is_trained=True)(TEXTS[0]).input_ids == expected.input_ids
