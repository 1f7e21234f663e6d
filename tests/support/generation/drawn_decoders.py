"""Seeded tiny decoders with prompts around their thresholds, and transformers' answers."""

import copy
import os
import random

from mpidl.generation import Request, Sampling
from tests.support.tiny_decoders import LENGTH, generate_greedily, save_decoder
from tests.support.tiny_models import WORDS

SEED = int(os.environ.get("SEED") or 0)
HEADS = {"num_key_value_heads": 2, "head_dim": 8}
GEMMA_3N = HEADS | {
    "num_hidden_layers": 4,
    "layer_types": ["sliding_attention", "full_attention"] * 2,
    "vocab_size_per_layer_input": len(WORDS),
    "hidden_size_per_layer_input": 8,
    "laurel_rank": 4,
    "num_kv_shared_layers": 2,
}


def _describe_families(edge):
    """Return the arguments of `save_decoder` for models whose behavior changes at a length."""

    def scaled(kind):
        rope = {"rope_type": kind, "rope_theta": 100.0, "factor": 8.0}
        return "qwen3", {"max_position_embeddings": edge, "rope_parameters": rope}

    window = {"sliding_window": edge}
    recurrent = {"num_hidden_layers": 3, "lru_width": 32, "w_init_variance_scale": 4.0}
    chunks = {"attention_chunk_size": edge, "floor_scale": edge, "attn_scale": 2.0}
    experts = {"num_local_experts": 2, "intermediate_size_mlp": 16, "no_rope_layers": [1, 0]}
    sparse = {"activation_sparsity_pattern": [0.0, 0.95, 0.0, 0.0]}
    return {
        "yarn": scaled("yarn"),
        "linear": scaled("linear"),
        "dynamic": scaled("dynamic"),
        "longrope": ("longrope", {"original_max_position_embeddings": edge}),
        "gemma3": ("gemma3", window | {"within": "gemma3"}),
        "mistral3": ("mistral", window | {"within": "mistral3"}),
        "mixtral": ("mixtral", window),
        "gemma3n": ("gemma3n_text", GEMMA_3N | window),
        "sparse": ("gemma3n_text", GEMMA_3N | window | sparse),
        "recurrent": ("recurrent_gemma", HEADS | recurrent | {"attention_window_size": edge}),
        "llama4": ("llama4_text", HEADS | chunks | experts),
        "convolution": ("lfm2", {"conv_bias": True}),
        "rwkv": ("rwkv", {}),
        "moshi": ("moshi", HEADS | window | {"ffn_dim": 48}),
        "cohere": ("cohere", HEADS | {"use_qk_norm": True}),
    }


def list_settings(edge):
    """Return generation configurations whose effect depends on the tokens before the answer."""
    favors_end = {"sequence_bias": [[[1], 50.0]]}
    return [
        {"min_length": edge} | favors_end,
        {"min_new_tokens": 3} | favors_end,
        {"no_repeat_ngram_size": 2, "sequence_bias": [[[5], 50.0]]},
        {"encoder_no_repeat_ngram_size": 2, "sequence_bias": [[[5], 50.0]]},
        {"forced_bos_token_id": 9, "forced_eos_token_id": 8},
        {"sequence_bias": [[[5, 5, 7], 50.0]]},
        {"prompt_lookup_num_tokens": 3},
    ]


FAMILIES = list(_describe_families(0))


def draw_case(folder, family, seed, setting=None):
    """Save a model; return requests, and the tokens of `generate` for each prompt alone.

    Args:
        setting: An index in `list_settings`.
    """
    rng = random.Random(f"{family} {seed}")
    edge = rng.randint(12, 36)
    name, options = _describe_families(edge)[family]
    model = save_decoder(folder, name, **options)
    if setting is not None:
        model.generation_config.update(**list_settings(edge)[setting])
        model.generation_config.save_pretrained(folder)
    lengths = [1, 4, 4, edge - 2, edge, edge + 1, *rng.sample(range(edge + 2, LENGTH - 6), 3)]
    rng.shuffle(lengths)
    shared = [5, *rng.choices(range(5, len(WORDS)), k=LENGTH)]
    requests = []
    for length in lengths:
        prompt = shared[: rng.randint(1, length)]
        prompt += rng.choices(range(5, len(WORDS)), k=length - len(prompt))
        limit = 5 if length <= 4 else rng.choice([4, 5, 5])
        requests.append(Request(prompt, limit, Sampling(0), frozenset([1])))
    # A copy has no state from an earlier prompt.
    answers = [generate_greedily(copy.deepcopy(model), r.prompt, r.max_tokens) for r in requests]
    return requests, answers
