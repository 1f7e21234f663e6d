"""Folders of tiny random Hugging Face models, with tokenizers that need no network."""

import json

import pytest

WORDS = ["<unk>", "<end>", "<user>", "<assistant>", "<system>", *"abcdefghijklmnopqrstuvwxyz"]
TEMPLATE = (
    "{% for m in messages %}<{{ m.role }}> {{ m.content }} <end> {% endfor %}"
    "{% if add_generation_prompt %}<assistant>{% endif %}"
)
LENGTH = 32
_SIZES = {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2}
_SIZES |= {"num_attention_heads": 4, "initializer_range": 0.3}
_TEXT = {"vocab_size": len(WORDS), "max_position_embeddings": LENGTH, "eos_token_id": 1}
_IMAGE = _SIZES | {"image_size": 16, "patch_size": 8}
# The prefix of a class name -> the arguments of its configuration
CONFIGS = {
    "Llama": _SIZES | _TEXT,
    "Bert": _SIZES | _TEXT,
    "Roberta": _SIZES | _TEXT | {"pad_token_id": 0},
    "XLMRoberta": _SIZES | _TEXT | {"pad_token_id": 0},
    "MPNet": _SIZES | _TEXT,
    "DistilBert": _SIZES | _TEXT | {"hidden_dim": 48},
    "DebertaV2": _SIZES | _TEXT | {"pooler_hidden_size": 32},
    "Mixtral": _SIZES | _TEXT | {"num_key_value_heads": 2, "output_router_logits": True},
    "GPT2": _SIZES | _TEXT | {"bos_token_id": 1},
    "T5": {"vocab_size": len(WORDS), "d_model": 32, "d_ff": 48, "d_kv": 8, "num_layers": 1}
    | {"decoder_start_token_id": 0, "initializer_factor": 5.0},
    "ViT": _IMAGE,
    "CLIP": {"text_config": _SIZES | _TEXT, "vision_config": _IMAGE, "projection_dim": 6},
}


def save_tiny(folder, architecture, *, template=TEMPLATE, shard="1GB", dtype="float32", **config):
    """Save a model such as "BertModel" with its processor, and return both."""
    torch, transformers = map(pytest.importorskip, ("torch", "transformers"))
    kind = getattr(transformers, architecture)
    defaults = next(CONFIGS[name] for name in CONFIGS if architecture.startswith(name))
    torch.manual_seed(0)
    model = kind(kind.config_class(**defaults | config)).to(getattr(torch, dtype))
    model.save_pretrained(folder, max_shard_size=shard)
    if model.main_input_name == "input_ids":
        processor = make_tokenizer(template)
        processor.save_pretrained(folder)
    if architecture.startswith(("ViT", "CLIP")):
        settings = {"image_processor_type": "ViTImageProcessor", "size": 16}
        settings |= {"image_mean": [0.2, 0.4, 0.6], "image_std": [0.3, 0.2, 0.1]}
        (folder / "preprocessor_config.json").write_text(json.dumps(settings))
        processor = transformers.AutoImageProcessor.from_pretrained(folder)
    return kind.from_pretrained(folder).eval(), processor


def make_tokenizer(template=TEMPLATE):
    """Return a tokenizer of `WORDS`."""
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    core = Tokenizer(models.WordLevel({word: i for i, word in enumerate(WORDS)}, "<unk>"))
    core.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=core, eos_token="<end>", unk_token="<unk>")
    tokenizer.chat_template = template
    return tokenizer


def draw_texts(count, longest=12, seed=0):
    """Return seeded texts of 1 to `longest` tokens."""
    import numpy as np

    random = np.random.default_rng(seed)
    return [" ".join(random.choice(WORDS[5:], random.integers(longest) + 1)) for _ in range(count)]
