"""Hugging Face decoders with pipeline and tensor parallelism, against one rank."""

from contextlib import contextmanager

import numpy as np
import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("transformers")

from mpidl.errors import ConfigError, MpidlError  # noqa: E402
from mpidl.generation import Request, Sampling  # noqa: E402
from mpidl.inference.model_group import ModelGroup, read_sizes  # noqa: E402
from mpidl.inference.predict import Predictor  # noqa: E402
from mpidl.inference.source import ModelOptions  # noqa: E402
from tests.support.generation.drawn_decoders import (  # noqa: E402
    FAMILIES,
    GEMMA_3N,
    SEED,
    draw_case,
)
from tests.support.raising import raises  # noqa: E402
from tests.support.tiny_decoders import (  # noqa: E402
    add_lora,
    draw_prompts,
    run_requests,
    save_decoder,
)
from tests.support.tiny_models import draw_texts, save_tiny  # noqa: E402

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.peer,
    pytest.mark.environments("host", "cuda", "rocm"),
    pytest.mark.slow,
]
OPTIONS = ModelOptions(batch_size=2)  # so that few requests fill a pipeline
REQUESTS = [
    Request(prompt, 2 + seed % 4, Sampling(seed % 2, seed=seed, repetition_penalty=1 + seed // 8))
    for seed, prompt in enumerate(draw_prompts(10))
]


@contextmanager
def leading(context, sizes):
    """Yield the group on its leader; on the other ranks, follow it and then yield None."""
    group = ModelGroup(context, read_sizes(sizes))
    if not group.is_lead:
        group.follow()
    try:
        yield group if group.is_lead else None
    finally:
        if group.is_lead:
            group.end()


def save(context, folder, name, dtype="float32", *, lora=False, **changes):
    def write():
        model = save_decoder(folder / "base", name, dtype, **changes)
        if lora:
            add_lora(model, folder / "adapter")

    context.on_root(write, "saving the model")
    return folder / ("adapter" if lora else "base")


def generate(predictor, requests=REQUESTS):
    return run_requests(predictor.generator().make_engine(), requests)


def score(predictor):
    records = [predictor.prepare({"text": f"a {text}"}) for text in draw_texts(3)]
    return predictor.predict_records(records)["nll"]


def count_bytes(predictor):
    """Return the size of the storages, so that a view of a whole matrix counts in full."""
    parameters = predictor.loaded.network.parameters()
    return sum(
        p.untyped_storage().nbytes() if p.untyped_storage().resizable() else p.nbytes
        for p in parameters
    )


@pytest.mark.ranks(3)
@pytest.mark.parametrize(
    ("name", "dtype", "lora"),
    [
        ("qwen2", "bfloat16", False),
        ("mixtral", "float32", False),
        ("llama", "float32", True),
        ("gpt2", "float32", False),
    ],
)
def test_a_pipeline_equals_one_rank(context, shared_path, name, dtype, lora):
    folder = save(context, shared_path, name, dtype, lora=lora, num_hidden_layers=6)
    with leading(context, f"pipeline={context.size}") as group:
        if group:
            whole = Predictor(folder, context.alone(), options=OPTIONS)
            split = group.open(folder, options=OPTIONS)
            assert generate(split) == generate(whole)
            assert np.array_equal(score(split), score(whole))
            assert count_bytes(split) < 1.2 * count_bytes(whole) / context.size


@pytest.mark.ranks(2, 4)
@pytest.mark.parametrize(
    ("name", "lora"), [("qwen2", False), ("llama", True), ("phi3", True), ("mixtral", False)]
)
def test_tensor_parallelism_equals_one_rank_up_to_rounding(context, shared_path, name, lora):
    folder = save(context, shared_path, name, lora=lora)
    with leading(context, f"tensor=2,pipeline={context.size // 2}") as group:
        if group:
            whole = Predictor(folder, context.alone(), options=OPTIONS)
            split = group.open(folder, options=OPTIONS)
            assert generate(split) == generate(whole)
            np.testing.assert_allclose(score(split), score(whole), rtol=1e-5)
            assert count_bytes(split) < 1.3 * count_bytes(whole) / context.size


@pytest.mark.ranks(3)
def test_tensor_parallel_logits_do_not_depend_on_the_batch(context, shared_path, monkeypatch):
    sizes = {"num_attention_heads": 6, "num_key_value_heads": 3, "hidden_size": 48}
    folder = save(context, shared_path, "qwen3", **sizes)
    recorded = {}

    def record(self, logits, number, previous=()):
        recorded[self.seed, number] = logits.tobytes()
        return 5

    monkeypatch.setattr(Sampling, "choose", record)
    with leading(context, "tensor=3") as group:
        if group:
            split = group.open(folder)
            generate(split)
            together = dict(recorded)
            generate(split, REQUESTS[::-3])
            assert recorded == together


@pytest.mark.ranks(3)
def test_all_stages_have_work_and_a_failure_affects_one_request(context, shared_path, monkeypatch):
    from transformers.models.llama.modeling_llama import LlamaDecoderLayer

    def fail_late(layer, hidden, **options):
        if context.rank == 1 and options["position_ids"].max() > 80:
            raise RuntimeError("planted")
        return forward(layer, hidden, **options)

    forward = LlamaDecoderLayer.forward
    monkeypatch.setattr(LlamaDecoderLayer, "forward", fail_late)
    folder = save(context, shared_path, "llama", num_hidden_layers=3)
    with leading(context, "pipeline=3") as group:
        if group:
            expected = generate(Predictor(folder, context.alone(), options=OPTIONS))
            errors = {}
            generator = group.open(folder, options=OPTIONS).generator()
            engine = generator.make_engine(on_error=errors.__setitem__)
            numbers = [engine.submit(Request([token] * 3, 9)) for token in range(5, 11)]
            engine.step()
            assert engine.passes == 3
            for number in numbers:
                engine.cancel(number)
            assert engine.pool.free == engine.pool.count
            assert run_requests(engine, [Request([5] * 90), *REQUESTS]) == [None, *expected]
            (error,) = errors.values()
            assert isinstance(error, MpidlError) and "planted" in error.what


@pytest.mark.ranks(3)
@pytest.mark.parametrize(
    ("name", "sizes", "problem"),
    [
        ("llama", "tensor=3", "attention heads"),
        ("llama", "pipeline=3", "2 layers"),
        ("llama", "sequence=3", "only by"),
        ("gpt2", "tensor=3", "no plan"),
        ("BertModel", "pipeline=3", "generate text"),
    ],
)
def test_a_split_that_cannot_work_is_rejected(context, shared_path, name, sizes, problem):
    if name == "BertModel":
        context.on_root(lambda: save_tiny(shared_path / "base", name), "saving the model")
    else:
        save(context, shared_path, name)
    with leading(context, sizes) as group:
        if group:
            with raises(ConfigError, option="--parallel", match=problem):
                group.open(shared_path / "base")


SPLITS = ("tensor=2", "pipeline=2")
WORKING = dict.fromkeys(["yarn", "linear", "dynamic", "gemma3", "mistral3", "mixtral"], SPLITS)
WORKING |= {"gemma3n": ("tensor=2",), "cohere": ("pipeline=2",)}


@pytest.mark.ci("longrope", "convolution")
@pytest.mark.ci("longrope", "convolution", on="cuda")
@pytest.mark.ci("convolution", on="rocm")
@pytest.mark.ranks(2)
@pytest.mark.parametrize("family", FAMILIES)
def test_a_drawn_split_equals_transformers_or_is_rejected(context, shared_path, family):
    working = WORKING.get(family, ())
    case = []
    context.on_root(lambda: case.extend(draw_case(shared_path, family, SEED + 1)), "saving")
    for sizes in SPLITS:
        with leading(context, sizes) as group:
            if group and sizes in working:
                assert generate(group.open(shared_path, options=OPTIONS), case[0]) == case[1]
            elif group:
                with pytest.raises(ConfigError) as caught:
                    group.open(shared_path).generator()
                assert caught.value.option == "--parallel" and "\n" not in caught.value.what
                assert ("pipeline=N" in caught.value.remedy) == ("pipeline=2" in working)


@pytest.mark.ranks(2)
def test_rounding_does_not_hide_a_wrong_split(context, shared_path):
    sparse = {"activation_sparsity_pattern": [0.0, 0.0, 0.0, 0.95], "intermediate_size": 16384}
    folder = save(context, shared_path, "gemma3n_text", "bfloat16", **GEMMA_3N, **sparse)
    with leading(context, "tensor=2") as group:
        if group:
            with raises(ConfigError, option="--parallel", match="layers.3.mlp differs"):
                group.open(folder)


@pytest.mark.ranks(2)
def test_a_tied_weight_may_be_stored_as_the_head(context, shared_path):
    from safetensors.torch import load_file, save_file

    def rename():
        path = folder / "model.safetensors"
        tensors = {name: tensor.clone() for name, tensor in load_file(path).items()}
        tensors["lm_head.weight"] = tensors.pop("model.embed_tokens.weight")
        save_file(tensors, path)

    folder = save(context, shared_path, "qwen2")
    context.on_root(rename, "saving the model")
    with leading(context, "pipeline=2") as group:
        if group:
            assert generate(group.open(folder)) == generate(Predictor(folder, context.alone()))
