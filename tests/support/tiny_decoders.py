"""Tiny random decoders of many architectures, and their completions by transformers."""

import copy

import pytest

from tests.support.tiny_models import WORDS, make_tokenizer

LENGTH = 96
_SIZES = {
    "vocab_size": len(WORDS),
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "max_position_embeddings": LENGTH,
    "initializer_range": 0.3,
    "pad_token_id": 0,
    "bos_token_id": 2,
    "eos_token_id": 1,
}
_GROUPED = {"num_key_value_heads": 2, "head_dim": 8}
_WINDOW = _GROUPED | {"sliding_window": 7}
_ALTERNATING = _WINDOW | {"layer_types": ["sliding_attention", "full_attention"]}
_EXPERTS = {"moe_intermediate_size": 16, "num_experts": 4, "num_experts_per_tok": 2}
_VISION = {
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "image_size": 32,
    "patch_size": 2,
}
_LONG_ROPE = {
    "rope_type": "longrope",
    "rope_theta": 1e4,
    "short_factor": [1.0] * 4,
    "long_factor": [3.0] * 4,
}
# A name -> the model type, and the arguments of its configuration
PAGED = {
    "llama": ("llama", _GROUPED | {"attention_bias": True, "mlp_bias": True}),
    "qwen2": ("qwen2", _GROUPED | {"tie_word_embeddings": True}),
    "qwen3": ("qwen3", _GROUPED),
    "mistral": ("mistral", _WINDOW),
    "gemma2": ("gemma2", _ALTERNATING | {"attn_logit_softcapping": 0.2}),
    "gemma3": ("gemma3_text", _ALTERNATING),
    "phi3": ("phi3", _WINDOW),
    "olmo2": ("olmo2", _GROUPED),
    "gpt2": ("gpt2", {}),
    "neox": ("gpt_neox", {}),
    "mixtral": ("mixtral", _WINDOW | {"num_local_experts": 4}),
    "qwen3-moe": ("qwen3_moe", _GROUPED | _EXPERTS),
    "gpt-oss": ("gpt_oss", _ALTERNATING | {"num_local_experts": 4, "num_experts_per_tok": 2}),
}
FALLBACK = {
    "bloom": ("bloom", {}),
    "lfm2": ("lfm2", _GROUPED | {"layer_types": ["conv", "full_attention"]}),
    "longrope": ("phi3", {"rope_parameters": _LONG_ROPE, "original_max_position_embeddings": 64}),
}


def save_decoder(folder, name, dtype="float32", *, within="", **changes):
    """Save a model whose biases are not zero, with a tokenizer; return the loaded model.

    Args:
        within: The type of a multimodal model that contains the decoder.
    """
    torch, transformers = map(pytest.importorskip, ("torch", "transformers"))
    kind, options = (PAGED | FALLBACK).get(name, (name, {}))
    options = copy.deepcopy(_SIZES | options | changes)
    auto = transformers.AutoModelForCausalLM
    if within:
        auto = transformers.AutoModelForImageTextToText
        options = {"text_config": options | {"model_type": kind}, "vision_config": dict(_VISION)}
    config = transformers.AutoConfig.for_model(within or kind, **options)
    torch.manual_seed(0)
    model = auto.from_config(config)
    for key, parameter in model.named_parameters():
        if key.endswith("bias"):
            parameter.data.normal_(0, 0.1)
    model.to(getattr(torch, dtype)).save_pretrained(folder)
    make_tokenizer().save_pretrained(folder)
    return type(model).from_pretrained(folder).eval()


def add_lora(model, folder, **options):
    """Save a random LoRA adapter for a model from `save_decoder`; return the `PeftModel`."""
    peft = pytest.importorskip("peft")
    config = peft.LoraConfig(
        r=2, target_modules="all-linear", init_lora_weights=False, task_type="CAUSAL_LM", **options
    )
    adapted = peft.get_peft_model(model, config)
    adapted.save_pretrained(folder)
    return adapted.eval()


def draw_prompts(count, longest=70, seed=0):
    """Return lists of tokens, of which every third begins like the first."""
    import numpy as np

    random = np.random.default_rng(seed)
    prompts = [random.integers(5, len(WORDS), longest).tolist() for _ in range(count)]
    for prompt in prompts[::3]:
        prompt[:40] = prompts[0][:40]
    return [prompt[: random.integers(1, longest + 1)] for prompt in prompts]


def generate_greedily(model, prompt, count):
    """Return the tokens of transformers' `generate`, without the end-of-text token."""
    import torch

    ids = torch.tensor([prompt])
    tokens = model.generate(
        input_ids=ids, attention_mask=torch.ones_like(ids), max_new_tokens=count, do_sample=False
    )
    return tuple(token for token in tokens[0, len(prompt) :].tolist() if token != 1)


def run_requests(engine, requests):
    """Return the tokens that an engine generates for each request."""
    numbers = [engine.submit(request) for request in requests]
    results = {}
    while engine.busy:
        results |= {finished.number: finished.tokens for finished in engine.step()[1]}
    return [results.get(number) for number in numbers]
