"""Recomputation, padding-free batches, and the memory plan of `mpidl init`."""

import json
import tomllib
from pathlib import Path

import pytest

from mpidl.base.usercode.construction import constructing
from mpidl.config import load_config
from mpidl.errors import ConfigError
from mpidl.step import StepContext, activate
from tests.support.raising import raises
from tests.support.tiny_decoders import save_decoder
from tests.support.tiny_models import draw_texts
from tests.support.training.fine_tuning import run
from tests.unit.finetune.bases import write_records

pytestmark = [pytest.mark.peer, pytest.mark.slow]
torch = pytest.importorskip("torch")
TEXTS = [f"a {text}" for text in draw_texts(6, 30)]
LLAMA_70B = {
    "hidden_size": 8192,
    "intermediate_size": 28672,
    "num_hidden_layers": 80,
    "num_attention_heads": 64,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "vocab_size": 128256,
}


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch, context):
    monkeypatch.chdir(tmp_path)


def take_step(**options):
    """Return the loss and the gradients, the bytes that autograd saves, and the tokens computed."""
    from mpidl.finetune.modules import CausalLM

    torch.manual_seed(0)
    module = CausalLM(str(Path("base").absolute()), legacy_loss=False, **options).train()
    saved, tokens = [], []
    with activate(StepContext()):
        module.training_step({"text": TEXTS[:1]})  # which checks the model
        module.model.get_input_embeddings().register_forward_pre_hook(
            lambda _, inputs: tokens.append(inputs[0].numel())
        )
        with torch.autograd.graph.saved_tensors_hooks(lambda t: saved.append(t) or t, lambda t: t):
            loss, count = module.training_step({"text": TEXTS})
    (loss / count).backward()
    results = [loss / count, *(p.grad for p in module.parameters() if p.requires_grad)]
    return results, sum(tensor.nbytes for tensor in saved), sum(tokens)


@pytest.mark.parametrize("lora_rank", [0, 2])
def test_recomputation_saves_activations_and_keeps_the_gradients(lora_rank):
    save_decoder("base", "llama", num_hidden_layers=6)
    expected, plain_bytes, _ = take_step(lora_rank=lora_rank)
    actual, saved_bytes, _ = take_step(lora_rank=lora_rank, recompute=True)
    torch.testing.assert_close(actual, expected)
    assert saved_bytes < plain_bytes / 5


@pytest.mark.parametrize("name", ["llama", "gemma3", "mixtral", "lfm2", "bloom"])
def test_padding_free_batches_keep_the_loss_and_the_gradients(name, monkeypatch, capsys):
    monkeypatch.setattr("mpidl.finetune.padding_free.ROW_TOKENS", 48)
    save_decoder("base", name, output_router_logits=name == "mixtral", initializer_range=0.1)
    expected, _, padded = take_step()
    actual, _, tokens = take_step(padding_free=True, recompute=True)
    torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-5)
    is_padded = name in ("lfm2", "bloom")
    assert tokens == (padded if is_padded else sum(len(text.split()) + 1 for text in TEXTS))
    assert ("padding_free" in capsys.readouterr().err) == is_padded


def prepare_base(**changes):
    """Write a dataset, and a model whose configuration need not match its weights."""
    write_records("in.jsonl", [{"text": text} for text in TEXTS * 8])
    run("shard in.jsonl --text text --out data")
    save_decoder("base", "llama", "bfloat16")
    config = Path("base/config.json")
    config.write_text(json.dumps(json.loads(config.read_text()) | changes))


def test_init_shards_a_model_that_exceeds_a_gpu(capsys):
    def init(options):
        run(f"init data --model base --overwrite {options}")
        load_config("run.toml")
        return tomllib.loads(Path("run.toml").read_text()), capsys.readouterr().err

    prepare_base(**LLAMA_70B)
    settings, note = init("")  # 70.6e9 parameters of 16 bytes need 15 GPUs for their state alone
    assert settings["sync"] == {"strategy": "zero", "stage": 3} and "24 GPUs" in note
    assert settings["model"]["recompute"] and settings["train"]["precision"] == "bfloat16"
    settings, note = init("--lora 8 --ranks 16 --memory-gib 48")  # 131 GiB of frozen weights
    assert settings["sync"]["shard_ranks"] == 4 and "4 GPUs" in note
    assert "raise --ranks" in init("--ranks 4")[1]
    settings, note = init("--lora 8 --memory-gib 192")
    assert not settings.get("sync") and "recompute" not in settings["model"] and "1 GPU" in note


def test_full_fine_tuning_of_quantized_weights_is_rejected(capsys):
    from mpidl.finetune.modules import CausalLM

    prepare_base(quantization_config={"quant_method": "bitsandbytes", "load_in_4bit": True})
    run("init data --model base", status=1)
    assert "--lora" in capsys.readouterr().err
    with constructing(trains=True), raises(ConfigError, setting="model.lora_rank"):
        CausalLM("base")
