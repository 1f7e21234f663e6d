"""Counts of training runs of real size, traced with the real CuPy."""

import pytest

from tests.gpu.ptx.costs import GPUS, count, estimate
from tests.gpu.ptx.trace import MODELS, trace

pytestmark = [pytest.mark.timeout(600), pytest.mark.needs("cuda")]
BFLOAT16 = {"train.precision": "bfloat16"}
# Upper limits for a step in bfloat16: launches, GB of memory traffic, and the fraction of that
# traffic in CuPy's own kernels, which move one element per thread
LIMITS = {
    "cnn": (35, 0.11, 0.001),
    "resnet50": (530, 49, 0.004),
    "vit": (315, 26, 0.008),
    "gpt2": (280, 42, 0.002),
    "unet": (195, 20, 0.002),
    "volume": (110, 10.5, 0.001),
    "fno": (140, 26, 0.002),
    "lstm": (2100, 7.1, 0.04),
    "encoder": (460, 22, 0.04),
}
A100_MILLISECONDS = {"gpt2": 75, "unet": 28.3, "volume": 26.2, "fno": 19.6}  # of the cost model


def run(*args, **options):
    results = trace(*args, **options)
    assert not any(result["error"] for result in results), results[0]["error"]
    return results


@pytest.mark.slow
@pytest.mark.parametrize("model", MODELS)
def test_a_step_is_one_graph(model):
    step = run(model, BFLOAT16, steps=5)[0]["steps"][-1]
    counts = count(step)
    launches, gigabytes, cupy_fraction = LIMITS[model]
    assert counts["graphs"] == 1 and counts["eager"] <= 3 and counts["waits"] == 1, counts
    assert counts["launches"] <= launches and counts["bytes"] <= gigabytes * 1e9, counts
    assert counts["cupy_bytes"] <= cupy_fraction * counts["bytes"], counts
    if model in A100_MILLISECONDS:
        seconds = sum(estimate(event, GPUS["A100"]) for event in step)
        assert 1e3 * seconds <= A100_MILLISECONDS[model]


@pytest.mark.slow
@pytest.mark.parametrize("model", MODELS)
def test_graphs_need_no_more_memory_than_eager_steps(model):
    """Two epochs of five full batches, a smaller one, and a validation of more than a batch."""
    batch = MODELS[model][3]
    sizes = {"samples": 6 * batch - 1, "validation": batch + 1, "steps": 13}
    eager = run(model, BFLOAT16 | {"backend.graphs": "off"}, **sizes)[0]
    (graphs,) = run(model, BFLOAT16, gib=1.1 * eager["peak"] / 2**30, **sizes)
    assert len(graphs["steps"]) == 13 and "no CUDA graphs" not in graphs["log"]
    assert count(graphs["steps"][9])["graphs"] == 1


@pytest.mark.slow
def test_validation_does_not_copy_logits():
    settings = BFLOAT16 | {"model.depth": 1, "model.width": 64, "model.heads": 1}
    sizes = {"shape": [257], "batch": 4, "samples": 8, "validation": 4, "steps": 3}
    (result,) = run("gpt2", settings, **sizes)
    copies = [event for step in result["steps"] for event in step if event["name"] == "to host"]
    assert any("losses" in event["at"] for event in copies)
    (unvalidated,) = run("gpt2", settings, **sizes | {"validation": 0})
    others = [e for step in unvalidated["steps"] for e in step if e["name"] == "to host"]
    # A run also saves before its first validation, so it copies its state twice.
    assert sum(e["bytes"] for e in copies) - 2 * sum(e["bytes"] for e in others) < 1024


@pytest.mark.slow
def test_ranks_capture_and_replay_together():
    """Validate 4 and 5 samples on the two ranks, so that only one needs more memory."""
    ranks = run("cnn", ranks=2, batch=4, samples=32, validation=9, steps=10)
    events = [[event for step in rank["steps"] for event in step] for rank in ranks]
    replays = [[event["graph"] for event in rank if "graph" in event] for rank in events]
    captured = [[e["captured"] for e in rank if e["route"] == "nccl"] for rank in events]
    assert replays[0] == replays[1] != [] and captured[0] == captured[1]
    assert 'train.precision = "bfloat16"' in ranks[0]["log"]


@pytest.mark.slow("compression=powersgd")
@pytest.mark.slow
@pytest.mark.parametrize(
    "setting",
    [*(f"compression={name}" for name in ("bf16", "int8", "sign", "powersgd")), "strategy=gossip"],
)
def test_gradients_and_parameters_stay_on_the_gpu(setting):
    key, value = setting.split("=")
    settings = {"model.name": "mlp", "model.hidden": [2048, 2048], f"sync.{key}": value}
    counts = count(run("cnn", settings, shape=[8, 8, 1], ranks=2)[0]["steps"][-1])
    assert counts["nccl"] and counts["host_bytes"] < 16 << 10 and counts["waits"] <= 6, counts
