"""The paged engine with transformers decoders, against their own `generate`."""

from dataclasses import replace

import numpy as np
import pytest

from mpidl.errors import BackendError
from mpidl.generation import Request, Sampling
from mpidl.generation.engine import BatchingEngine
from mpidl.inference.predict import Predictor
from mpidl.inference.source import ModelOptions
from tests.support.raising import raises
from tests.support.tiny_decoders import (
    FALLBACK,
    PAGED,
    add_lora,
    draw_prompts,
    generate_greedily,
    run_requests,
    save_decoder,
)

pytestmark = [pytest.mark.peer, pytest.mark.slow]
torch = pytest.importorskip("torch")
GREEDY = Sampling(temperature=0)
STOP = frozenset([1])


def open_engine(folder, context, blocks=0, **options):
    predictor = Predictor(folder, context, options=ModelOptions(**options))
    return predictor.generator(blocks=blocks).make_engine()


def check_greedy(engine, model, count=4):
    prompts = draw_prompts(count)
    actual = run_requests(engine, [Request(prompt, 8, GREEDY, STOP) for prompt in prompts])
    assert actual == [generate_greedily(model, prompt, 8) for prompt in prompts]


@pytest.fixture
def logits_by_seed(monkeypatch):
    """Record the logits from which tokens are sampled."""
    recorded = {}
    choose = Sampling.choose

    def record(self, logits, number, previous=()):
        recorded[self.seed, number] = logits.tobytes()
        return choose(self, logits, number, previous)

    monkeypatch.setattr(Sampling, "choose", record)
    return recorded


@pytest.mark.parametrize("name", [*PAGED, *FALLBACK])
def test_greedy_tokens_equal_transformers(tmp_path, context, capsys, name):
    model = save_decoder(tmp_path, name)
    engine = open_engine(tmp_path, context)
    note = capsys.readouterr().err
    assert isinstance(engine, BatchingEngine) == (name in PAGED), note
    assert ("continuous batching" in note) == (name in FALLBACK)
    check_greedy(engine, model)


def test_a_weak_convolution_is_found_despite_rounding(tmp_path, context, monkeypatch):
    monkeypatch.setattr("mpidl.generation.paged_engine.find_other_layers", lambda model: [])
    save_decoder(tmp_path, "lfm2", "bfloat16", initializer_range=0.002)
    assert not isinstance(open_engine(tmp_path, context), BatchingEngine)


@pytest.mark.usefixtures("one_thread")
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize("name", ["mistral", "gemma2", "gpt2", "qwen3-moe"])
def test_logits_do_not_depend_on_other_requests(tmp_path, context, logits_by_seed, name, dtype):
    save_decoder(tmp_path, name, dtype)
    prompts = draw_prompts(20)
    requests = [Request(p, 3 + seed % 5, Sampling(seed=seed)) for seed, p in enumerate(prompts)]
    engine = open_engine(tmp_path, context)
    assert isinstance(engine, BatchingEngine)
    tokens = run_requests(engine, requests)
    together = dict(logits_by_seed)
    narrow = open_engine(tmp_path, context, blocks=4)  # less than the longest sequence needs
    run_requests(narrow, requests[::-2])
    run_requests(narrow, [replace(requests[4], written=tokens[4][:2])])
    assert logits_by_seed == together


@pytest.mark.parametrize(
    "settings",
    [
        {"repetition_penalty": 1.5, "no_repeat_ngram_size": 2, "renormalize_logits": True},
        {"min_new_tokens": 3, "sequence_bias": [[[1], 50.0]], "begin_suppress_tokens": [7, 8, 9]},
        {"suppress_tokens": [*range(5, 20)], "bad_words_ids": [[21]], "forced_eos_token_id": 22},
        {"do_sample": True, "top_k": 2, "min_p": 0.9, "num_beams": 3, "max_length": 3},
        {"guidance_scale": 2.0},
    ],
    ids=lambda settings: next(iter(settings)),
)
def test_the_generation_configuration_applies_as_in_the_fallback(tmp_path, context, settings):
    model = save_decoder(tmp_path, "llama")
    model.generation_config.update(**settings)
    model.generation_config.save_pretrained(tmp_path)
    requests = [
        Request(prompt, 6, Sampling(seed % 2, seed=seed, repetition_penalty=1 + seed // 4), STOP)
        for seed, prompt in enumerate(draw_prompts(6))
    ]
    engine = open_engine(tmp_path, context)
    fallback = open_engine(tmp_path, context, engine="transformers", batch_size=1)
    assert isinstance(engine, BatchingEngine) == ("guidance_scale" not in settings)
    assert not isinstance(fallback, BatchingEngine)
    assert run_requests(engine, requests) == run_requests(fallback, requests)


def test_an_adapter_is_applied(tmp_path, context):
    model = add_lora(save_decoder(tmp_path / "base", "llama"), tmp_path / "adapter")
    engine = open_engine(tmp_path / "adapter", context)
    assert isinstance(engine, BatchingEngine)
    check_greedy(engine, model)


def test_the_model_is_unchanged_between_passes(tmp_path, context):
    model = save_decoder(tmp_path, "mixtral")
    predictor = Predictor(tmp_path, context)
    engine = predictor.generator().make_engine()
    engine.submit(Request([5, 6, 7], 4, GREEDY))
    engine.step()
    ids = torch.tensor(draw_prompts(1))
    assert torch.equal(predictor.loaded.network.model(ids).logits, model(ids).logits)


def test_a_shared_prefix_is_computed_once(tmp_path, context):
    save_decoder(tmp_path, "llama")
    engine = open_engine(tmp_path, context)
    run_requests(engine, [Request([5] * 80 + [token], 1, GREEDY) for token in range(6, 22)])
    assert engine.passes == 3  # 64 tokens, the other 17, and the 15 last tokens


def test_sequences_take_turns_if_the_cache_cannot_grow(tmp_path, context, monkeypatch):
    from mpidl.generation.paged_attention import PagedCache

    def reserve(cache, blocks):
        if blocks > 4:
            raise MemoryError
        original(cache, blocks)

    save_decoder(tmp_path, "llama")
    requests = [Request([token] * 14, 20, GREEDY) for token in range(5, 9)]
    expected = run_requests(open_engine(tmp_path, context), requests)
    original = PagedCache.reserve
    monkeypatch.setattr(PagedCache, "reserve", reserve)
    engine = open_engine(tmp_path, context)
    assert run_requests(engine, requests) == expected and engine.preempted
    with raises(BackendError, match="KV cache"):
        run_requests(engine, [Request([5] * 70, 2, GREEDY)])
    assert not engine.busy and engine.pool.free == 4


def test_sampling_on_a_device_draws_the_tokens_of_the_host():
    from mpidl.generation.passes import WantedToken
    from mpidl.generation.torch_sampling import sample_on_device

    random = np.random.default_rng(0)
    for _ in range(20):
        logits = random.normal(0, 2, (16, 50)).round(1).astype(np.float32)  # with ties
        logits[:, :3] = -np.inf
        choices = [0, 0.5, 2], [0, 1, 7, 99], [0.3, 0.9, 1], range(99), [1, 1.4]
        samplings = [Sampling(*(random.choice(c).item() for c in choices)) for _ in logits]
        asked = [WantedToken(row, each, row, [4, 9, 4]) for row, each in enumerate(samplings)]
        expected = [each.choose(logits[row], row, [4, 9, 4]) for row, each, *_ in asked]
        assert sample_on_device(torch.tensor(logits), asked, torch.clone) == expected
