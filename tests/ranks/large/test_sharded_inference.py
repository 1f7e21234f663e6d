"""Prediction and generation with weights that are sharded over ranks, against plain PyTorch."""

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from mpidl.adapter.device import PROCESSORS  # noqa: E402
from mpidl.adapter.sharded.requests import ShardRequest  # noqa: E402
from mpidl.assembly.build import connect_shards  # noqa: E402
from mpidl.errors import ConfigError, MpidlError  # noqa: E402
from mpidl.generation import Sampling  # noqa: E402
from mpidl.inference import sharded_weights  # noqa: E402
from mpidl.inference.predict import Predictor  # noqa: E402
from mpidl.inference.sharded_weights import ShardedPredictor  # noqa: E402
from mpidl.inference.source import ModelOptions  # noqa: E402
from tests.ranks.large import frozen_models as models  # noqa: E402
from tests.ranks.optimization.runs import X  # noqa: E402
from tests.support.raising import raises  # noqa: E402
from tests.support.tiny_models import draw_texts, save_tiny  # noqa: E402
from tests.support.training.external_weights import make_job  # noqa: E402

pytestmark = [pytest.mark.mpi, pytest.mark.environments("host", "cuda", "rocm")]
CODE = f"{models.__file__}:Lora"


@pytest.fixture(autouse=True)
def small_buckets(monkeypatch):
    monkeypatch.setattr(sharded_weights, "BUCKET_MIB", 0.001)


def predict(predictor, rows):
    records = [predictor.prepare({"x": x}) for x in rows.numpy()]
    return predictor.predict_records(records)["value"]


def check_uneven_batches(predictor, expected):
    """Run r batches on rank r, the first of which fails on rank 1."""
    context = predictor.context
    assert predictor.loaded.placement.weights.sharded
    with context.fail_together("predicting"):
        if context.rank == 1 and predictor.is_custom:
            with raises(MpidlError):
                predict(predictor, X[:2, :2])
        for index in range(context.rank):
            rows = slice(index, 2 * context.rank + index)
            np.testing.assert_allclose(predict(predictor, X[rows]), expected[rows], atol=1e-3)
    with raises(ConfigError, match="planted"), context.fail_together("predicting"):
        if context.is_root:
            raise ConfigError("planted")
        predict(predictor, X)
    np.testing.assert_allclose(predict(predictor, X), expected, atol=1e-6)


@pytest.mark.slow
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize(
    ("name", "dtype", "sync"),
    [
        ("LoraStep", "bfloat16", "zero3"),
        ("LoraStep", "float32", "allreduce"),
        ("Lora", "bfloat16", "allreduce"),
        ("Lora", "float32", "zero3"),
    ],
)
def test_run_predicts_as_unsharded(context, shared_path, name, dtype, sync):
    last = make_job(context, shared_path, name, sync, {"seed": 3}, dtype=dtype).train(steps=2)
    expected = predict(Predictor(last, context), X)
    check_uneven_batches(ShardedPredictor(last, context, context.size), expected)


@pytest.mark.ranks(2, 3, 4)
def test_module_with_weights_predicts_as_in_pytorch(context, shared_path):
    save_file = pytest.importorskip("safetensors.torch").save_file
    with PROCESSORS.seeded(0, exact=True):
        module = models.Lora()
    state = {name: 0.5 * tensor for name, tensor in module.state_dict().items()}
    module.load_state_dict(state)
    file = shared_path / "weights.safetensors"
    context.on_root(lambda: save_file(state, file), "saving the weights")
    ranks = 2 if context.size == 4 else context.size
    predictor = ShardedPredictor(CODE, context, ranks, options=ModelOptions(weights=str(file)))
    check_uneven_batches(predictor, module(X).detach().numpy())
    with raises(ConfigError, match="validation_step"):
        predictor.step_model()


@pytest.mark.ci
def test_group_size_must_divide_the_rank_count(context):
    with raises(ConfigError, option="--parallel"):
        ShardedPredictor(CODE, context, context.size + 1)


@pytest.mark.slow
@pytest.mark.peer
@pytest.mark.parametrize("architecture", ["LlamaForCausalLM", "GPT2LMHeadModel"])
def test_language_model_generates_as_unsharded(context, shared_path, architecture):
    pytest.importorskip("transformers")
    context.on_root(lambda: save_tiny(shared_path, architecture, shard="20KB"), "saving the model")
    whole = Predictor(shared_path, context)
    sharded = ShardedPredictor(shared_path, context, context.size)
    assert sharded.loaded.placement.weights.sharded

    def run(predictor, texts):
        generator, greedy = predictor.generator(), Sampling(temperature=0)
        requests = [generator.request(text, 2 + len(text) % 3, greedy) for text in texts]
        records = [predictor.prepare({"text": f"a {text}"}) for text in texts]
        scores = [predictor.predict_records([record])["nll"][0] for record in records]
        return generator.complete(requests), scores

    for counts in ((0, 5), (3, 1)):
        texts = draw_texts(counts[context.rank % 2], seed=context.rank)
        with sharded.context.fail_together("generating"):
            completions, scores = run(sharded, texts)
        expected = run(whole, texts)
        assert completions == expected[0]
        np.testing.assert_allclose(scores, expected[1], rtol=1e-5)


@pytest.mark.ci
def test_ranks_that_are_out_of_step_gather_each_tensor_once(context):
    requests, served = connect_shards(context), []
    requests.servers[ShardRequest.EXTERNAL] = lambda index, size, is_local: served.append(index)
    requests.keep_serving()
    for index in ([*range(5)] * 10)[context.rank % 2 :]:
        requests.ask(ShardRequest.EXTERNAL, index)
    requests.barrier()
    assert len(served) == 50
