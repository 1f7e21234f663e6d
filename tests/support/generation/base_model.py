"""Saves a tiny pretrained base model."""

import pytest

from tests.paths import ROOT

EXAMPLE = ROOT / "examples" / "lora"


def save_base(folder):
    """Save a random GPT-2 and a tokenizer of the example's words."""
    torch, transformers = map(pytest.importorskip, ("torch", "transformers"))
    from tokenizers import Tokenizer, models, pre_tokenizers, trainers

    words = Tokenizer(models.WordLevel(unk_token="?"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    words.train(
        [str(EXAMPLE / "elements.jsonl")], trainers.WordLevelTrainer(special_tokens=["?", "$"])
    )
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="$")
    tokenizer.save_pretrained(folder)
    torch.manual_seed(0)
    sizes = {"n_embd": 128, "n_layer": 2, "n_head": 2, "n_positions": 32}
    config = transformers.GPT2Config(
        vocab_size=len(tokenizer), bos_token_id=1, eos_token_id=1, **sizes
    )
    transformers.GPT2LMHeadModel(config).save_pretrained(folder)
    return tokenizer
