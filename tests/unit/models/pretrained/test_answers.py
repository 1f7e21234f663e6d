"""Each answer equals transformers' for that prompt alone, in either engine."""

import copy
import random

import numpy as np
import pytest

from mpidl.generation import Request, Sampling
from mpidl.inference.predict import Predictor
from mpidl.inference.source import ModelOptions
from tests.support.generation.drawn_decoders import FAMILIES, SEED, draw_case, list_settings
from tests.support.tiny_decoders import draw_prompts, generate_greedily, run_requests, save_decoder

pytestmark = pytest.mark.peer
torch = pytest.importorskip("torch")
GREEDY = Sampling(temperature=0)


def open_engine(folder, context, engine="auto", blocks=0):
    predictor = Predictor(folder, context, options=ModelOptions(engine=engine))
    return predictor.generator(blocks=blocks).make_engine()


@pytest.mark.ci("linear", "cohere")
@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES)
def test_drawn_decoders_answer_each_prompt_as_alone(tmp_path, context, family):
    requests, expected = draw_case(tmp_path, family, SEED)
    for engine in ("auto", "transformers"):
        assert run_requests(open_engine(tmp_path, context, engine), requests) == expected


@pytest.mark.ci("0", "6")
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Unfeasible length")
@pytest.mark.parametrize("setting", range(len(list_settings(0))))
def test_generation_settings_do_not_count_padding(tmp_path, context, setting):
    requests, expected = draw_case(tmp_path, "yarn", SEED, setting)
    for engine in ("auto", "transformers"):
        assert run_requests(open_engine(tmp_path, context, engine), requests) == expected


@pytest.mark.ci
@pytest.mark.parametrize("name", ["llama", "longrope", "lfm2"])
def test_the_fallback_still_batches_and_takes_turns(tmp_path, context, name):
    save_decoder(tmp_path, name)
    engine = open_engine(tmp_path, context, "transformers")
    run_requests(engine, [Request(prompt, 4, GREEDY) for prompt in draw_prompts(8, 50)])
    assert engine.passes == 4
    numbers = [engine.submit(Request([5], limit, GREEDY)) for limit in (3, 4)]
    assert [engine.step()[0][0][0] for _ in numbers] == numbers


@pytest.mark.ci("dynamic", "longrope")
@pytest.mark.slow
@pytest.mark.parametrize("family", ["yarn", "dynamic", "longrope"])
def test_a_long_text_does_not_change_other_scores(tmp_path, context, family):
    draw_case(tmp_path, family, SEED)
    predictor = Predictor(tmp_path, context)
    records = [predictor.prepare({"text": "a b c " * count}) for count in (25, 15, 2)]
    expected = []
    for record in records:
        ids = predictor.collate([record])["input_ids"]
        loss = copy.deepcopy(predictor.loaded.network.model)(ids, labels=ids).loss
        expected.append(loss.item() * (ids.shape[1] - 1))
    np.testing.assert_allclose(predictor.predict_records(records)["nll"], expected, rtol=1e-4)


@pytest.mark.ci
def test_sliding_layers_keep_only_their_window(tmp_path, context):
    model = save_decoder(tmp_path, "gemma3", sliding_window=40, max_position_embeddings=2048)
    prefix = random.Random(0).choices(range(5, 25), k=1600)
    engine = open_engine(tmp_path, context)
    for token in (5, 6):
        before = engine.passes
        request = Request([*prefix, token], 3, GREEDY, frozenset([1]))
        assert run_requests(engine, [request]) == [generate_greedily(model, request.prompt, 3)]
    assert engine.passes - before <= 3  # the prefix is still cached
    caches = engine._passes._model._caches[engine._passes._cache].values()
    assert sorted(len(cache.tensors[0]) for cache in caches) == [512, 2048]


@pytest.mark.slow
@pytest.mark.parametrize("blocks", [0, 7])
def test_evicted_windows_are_computed_again(tmp_path, context, monkeypatch, blocks):
    monkeypatch.setattr("mpidl.generation.blocks.GROWTH", 1)
    model = save_decoder(tmp_path, "gemma2", sliding_window=17)
    engine = open_engine(tmp_path, context, blocks=blocks)
    requests = [Request(p, 18, GREEDY, frozenset([1])) for p in draw_prompts(7, 76, SEED)]
    expected = [generate_greedily(model, request.prompt, 18) for request in requests]
    assert [run_requests(engine, [request])[0] for request in requests] == expected
    assert run_requests(engine, requests * 2) == expected * 2
    assert engine.windows.pool.free == engine.windows.pool.count
