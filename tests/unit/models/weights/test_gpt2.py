"""GPT-2 of Hugging Face: the same weights give the same outputs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import save_file

from mpidl.errors import CheckpointError
from mpidl.models.weights import check_model, load_weights, read_settings
from tests.support.models.weights import make

pytestmark = pytest.mark.ci


@pytest.mark.slow
@pytest.mark.peer
@pytest.mark.parametrize("options", [{}, {"recompute": True}, {"tied": True}])
def test_state_dicts_of_gpt2(
    tmp_path: Path, options: dict[str, Any], rng: np.random.Generator
) -> None:
    torch, transformers = pytest.importorskip("torch"), pytest.importorskip("transformers")
    sizes = {"n_embd": 48, "n_layer": 3, "n_head": 4, "n_positions": 32, "vocab_size": 50}
    module = transformers.GPT2LMHeadModel(
        transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0)
    )
    module.save_pretrained(tmp_path)
    model = make("gpt", (20,), 50, width=48, depth=3, heads=4, **options)
    load_weights(model, tmp_path / "model.safetensors")
    tokens = rng.integers(0, 50, (3, 20))
    with torch.no_grad():
        wanted = module.eval()(torch.from_numpy(tokens)).logits.numpy()
    np.testing.assert_allclose(model.forward(tokens)[0], wanted, rtol=1e-4, atol=1e-4)


def random_weights(rng: np.random.Generator, width: int, vocabulary: int) -> dict[str, Any]:
    """A GPT-2 of one block, as Hugging Face names its tensors."""
    shapes: dict[str, tuple[int, ...]] = {
        "wte.weight": (vocabulary, width),
        "wpe.weight": (32, width),
    }
    for name in ("h.0.ln_1", "h.0.ln_2", "ln_f"):
        shapes |= {f"{name}.weight": (width,), f"{name}.bias": (width,)}
    for name, inputs, outputs in (
        ("attn.c_attn", 1, 3),
        ("attn.c_proj", 1, 1),
        ("mlp.c_fc", 1, 4),
        ("mlp.c_proj", 4, 1),
    ):
        shapes[f"h.0.{name}.weight"] = inputs * width, outputs * width
        shapes[f"h.0.{name}.bias"] = (outputs * width,)
    return {
        f"transformer.{name}": rng.standard_normal(shape).astype(np.float32)
        for name, shape in shapes.items()
    }


def test_a_file_tells_the_sizes_of_its_model(tmp_path: Path, rng: np.random.Generator) -> None:
    tensors, path = random_weights(rng, 128, 13), tmp_path / "gpt2.safetensors"
    save_file(tensors, path)
    settings = {"name": "gpt", "width": 128, "depth": 1, "heads": 2, "tied": True, "context": 32}
    assert read_settings(path) == settings
    save_file(tensors | {"lm_head.weight": np.zeros((13, 128), np.float32)}, path)
    assert read_settings(path) == settings | {"tied": False}


def test_the_settings_beside_a_file_count(tmp_path: Path, rng: np.random.Generator) -> None:
    """The tensors do not say how many heads there are, nor what lies between them."""
    path, config = tmp_path / "model.safetensors", tmp_path / "config.json"
    save_file(random_weights(rng, 128, 13), path)
    config.write_text('{"n_head": 8, "activation_function": "gelu_new"}')
    assert read_settings(path)["heads"] == 8 and check_model(path) == ""
    for text, what in (
        ('{"activation_function": "relu"}', "activation_function = relu"),
        ('{"scale_attn_by_inverse_layer_idx": true}', "inverse_layer_idx"),
        ('{"n_head": ', "config.json.*Expecting"),
    ):
        config.write_text(text)
        with pytest.raises(CheckpointError, match=what):
            check_model(path)
    config.unlink()
    assert "64 channels" in check_model(path)


def test_a_tied_model_takes_tied_weights_only(tmp_path: Path, rng: np.random.Generator) -> None:
    tensors, path = random_weights(rng, 8, 13), tmp_path / "gpt2.safetensors"
    free, tied = (
        make("gpt", (20,), 13, width=8, depth=1, heads=2, tied=on) for on in (False, True)
    )
    tokens = rng.integers(0, 13, (3, 20))
    for more in ({}, {"lm_head.weight": tensors["transformer.wte.weight"].copy()}):
        save_file(tensors | more, path)
        load_weights(free, path)
        load_weights(tied, path)
        wanted = free.forward(tokens)[0]
        np.testing.assert_allclose(tied.forward(tokens)[0], wanted, rtol=1e-4, atol=1e-4)
    save_file(tensors | {"lm_head.weight": np.zeros((13, 8), np.float32)}, path)
    load_weights(free, path)
    assert not free.forward(tokens)[0].any()
    with pytest.raises(CheckpointError, match=r"lm_head\.weight"):
        load_weights(tied, path)
