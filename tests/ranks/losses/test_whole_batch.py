"""A custom loss gives the update of plain PyTorch in one process, however the batch is split."""

from pathlib import Path

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from mpidl.checkpoint import read_checkpoint  # noqa: E402
from mpidl.errors import ConfigError, MpidlError  # noqa: E402
from tests.ranks.losses import code  # noqa: E402
from tests.unit.train.modules.runs import store, train  # noqa: E402

pytestmark = pytest.mark.mpi
RATE = 0.1
SGD = {"name": "sgd", "lr": RATE, "momentum": 0, "weight_decay": 0}
GATHERS = "gets the outputs of the whole batch"
SETTING = "train.loss_per_micro_batch"


@pytest.fixture
def folder(context, tmp_path):
    return Path(context.bcast_object(str(tmp_path), str))


def run(folder, context, x, y, *, steps=1, name="run", **sections):
    """Train on one batch of all samples; return the parameters by name, and the messages."""
    data = folder / "data"
    if not context.on_root(data.exists, "looking for the dataset", bool):
        store(data, context, {"x": x.numpy(), "label": y.numpy()})
    for section in {"model", "loss"} & sections.keys():
        sections[section] = sections[section] | {
            "name": f"{code.__name__}:{sections[section]['name']}"
        }
    has_step = "Step" in sections["model"]["name"]
    sections["data"] = {"train": str(data)} | ({} if has_step else {"mean": 0.0, "std": 1.0})
    sections["train"] = {"global_batch": len(x), "epochs": steps} | sections.get("train", {})
    lines = []
    saved = read_checkpoint(train(folder / name, context, say=lines.append, optim=SGD, **sections))
    values = saved.buffers["parameters"]
    parameters = [
        values[a : a + np.prod(shape, dtype=int)] for a, shape in saved.meta.parameters.values()
    ]
    return np.concatenate(parameters), "\n".join(lines)


def descend(parameters, compute_loss, steps=1):
    optimizer = torch.optim.SGD(parameters, RATE)
    for _ in range(steps):
        optimizer.zero_grad()
        compute_loss().backward()
        optimizer.step()
    return torch.nn.utils.parameters_to_vector(parameters).detach().numpy()


def generated_data(case):
    x, y = case.make_data(17)
    return x, y, y.masked_fill(y == -100, case.outputs) if case.targets == "padded" else y


@pytest.mark.ci("5", "44")
@pytest.mark.slow
@pytest.mark.ranks(1, 3)
@pytest.mark.parametrize("index", range(len(code.GENERATED)))
def test_generated_losses_equal_pytorch(index, context, folder, capfd):
    case = code.GENERATED[index]
    x, y, stored = generated_data(case)
    actual, lines = run(
        *(folder, context, x, stored),
        model={"name": "network", "index": index},
        loss={"name": "generated", "index": index},
        task={"normalize": False} if y.is_floating_point() else {},
        train={"precision": "float64"} | ({"micro_batches": 4} if index % 3 == 2 else {}),
    )
    module = case.make_module()
    expected = descend(list(module.parameters()), lambda: case.function(module(x), y))
    np.testing.assert_allclose(actual, expected, rtol=1e-7, atol=1e-9, err_msg=case.name)
    assert "warning" not in lines + capfd.readouterr().err
    assert case.kind not in ("mean", "sum") or GATHERS not in lines, case.name


# The masks of these losses select all of the few samples on which a step is tested.
UNDETECTED = (50, 166)
WITH_PENALTY = [n for n, case in enumerate(code.GENERATED) if case.penalty and n not in UNDETECTED]


@pytest.mark.slow
@pytest.mark.ranks(3)
@pytest.mark.parametrize("index", WITH_PENALTY)
def test_a_step_with_a_penalty_is_exact_or_stops_with_an_exact_remedy(index, context, folder):
    case = code.GENERATED[index]
    x, y, stored = generated_data(case)
    model, settings = {"name": "Step", "index": index}, {"precision": "float64"}
    try:
        actual, _ = run(folder, context, x, stored, model=model, train=settings)
    except ConfigError as error:
        assert case.kind != "mean" and error.setting == SETTING, case.name
        model["gathers"] = True
        actual, _ = run(folder, context, x, stored, name="again", model=model, train=settings)
    module = case.make_module()
    expected = descend(list(module.parameters()), lambda: case(module, x, y))
    np.testing.assert_allclose(actual, expected, rtol=1e-7, atol=1e-9, err_msg=case.name)


def make_data(samples=14):
    generator = torch.Generator().manual_seed(samples)
    return torch.randn(samples, 3, generator=generator), torch.randn(
        samples, 2, generator=generator
    )


def compare(folder, context, x, y, loss, kind="plain", **sections):
    model, task = {"name": "Net", "kind": kind}, {"normalize": False}
    actual, lines = run(
        folder, context, x, y, steps=2, model=model, loss={"name": loss}, task=task, **sections
    )
    module, function = code.Net(kind), getattr(code, loss)
    function = function() if isinstance(function, type) else function
    parameters = [*module.parameters(), *getattr(function, "parameters", list)()]
    expected = descend(parameters, lambda: function(module(x), y), steps=2)
    np.testing.assert_allclose(actual, expected, atol=1e-5)
    return lines


ROUTES = {
    "allreduce": {},
    "accumulated": {"train": {"micro_batches": 8}},
    "zero 2": {"sync": {"strategy": "zero", "stage": 2}, "train": {"micro_batches": 8}},
    "zero 3": {"sync": {"strategy": "zero", "stage": 3}},
    "zero 3 accumulated": {"sync": {"strategy": "zero", "stage": 3}, "train": {"micro_batches": 8}},
}


@pytest.mark.ci("accumulated-Tempered")
@pytest.mark.slow
@pytest.mark.ranks(1, 3)
@pytest.mark.parametrize("loss", ["rmse", "Tempered"])
@pytest.mark.parametrize("route", ROUTES)
def test_strategies_and_parameters_of_the_loss(route, loss, context, folder):
    compare(folder, context, *make_data(), loss, **ROUTES[route])


@pytest.mark.slow
@pytest.mark.ranks(3)
@pytest.mark.parametrize("kind", ["plain", "batch norm"])
def test_a_rank_without_samples_joins_the_gather(kind, context, folder):
    x, y = make_data(5)
    sections = {"model": {"name": "Net", "kind": kind}, "loss": {"name": "rmse"}}
    sections["train"] = {"global_batch": 3}  # the last batch has two samples
    actual, _ = run(folder, context, x, y, **sections)
    if context.is_root:
        expected, _ = run(folder, context.alone(), x, y, name="alone", **sections)
        np.testing.assert_allclose(actual, expected, atol=1e-4)


@pytest.mark.ci("rare_mask")
@pytest.mark.slow
@pytest.mark.ranks(3)
@pytest.mark.parametrize("loss", ["rare_mask", "rare_weights", "late_penalty"])
def test_coupling_that_the_trial_samples_do_not_show(loss, context, folder):
    x, y = make_data(200)
    y[[1, 2, 3]] = 60  # the trial reads every sixth or seventh sample
    assert GATHERS in compare(folder, context, x, y, loss)


@pytest.mark.slow
@pytest.mark.ranks(3)
def test_the_robust_strategy_gets_gradients_of_the_whole_loss(context, folder):
    x, y = make_data(15)
    sections = {"model": {"name": "Net"}, "loss": {"name": "rmse"}, "task": {"normalize": False}}
    _, lines = run(folder, context, x, y, sync={"strategy": "robust"}, **sections)
    assert GATHERS in lines


@pytest.mark.slow
@pytest.mark.ranks(1)
def test_a_repeated_forward_pass_advances_state_once(context, folder):
    sections = {"model": {"name": "Net", "kind": "counter"}, "loss": {"name": "rmse"}}
    run(folder, context, *make_data(), steps=3, train={"micro_batches": 2}, **sections)
    saved = read_checkpoint(next((folder / "run" / "checkpoints").glob("*3.h5")))
    assert saved.buffers["state"][0] == 6


@pytest.mark.slow
@pytest.mark.ranks(3)
def test_a_failure_before_the_gather_reaches_all_ranks(context, folder):
    x, y = make_data()
    x[5] = 60
    sections = {"model": {"name": "Net", "kind": "failing"}, "loss": {"name": "rmse"}}
    with pytest.raises(MpidlError, match="an outlier"):
        run(folder, context, x, y, **sections)


@pytest.mark.slow
@pytest.mark.ranks(2)
def test_outputs_that_do_not_fit_name_the_setting(context, folder, monkeypatch):
    monkeypatch.setattr("mpidl.train.coupled_loss.read_memory_limit", lambda: 100)
    sections = {"model": {"name": "Net"}, "loss": {"name": "rmse"}}
    with pytest.raises(ConfigError) as raised:
        run(folder, context, *make_data(), **sections)
    assert raised.value.setting == SETTING
    settings = {"loss_per_micro_batch": True}
    first, lines = run(folder, context, *make_data(), steps=2, train=settings, **sections)
    assert GATHERS not in lines
    # A resumed run keeps its arithmetic, although it does not repeat the setting.
    cut = settings | {"max_steps": 1}
    run(folder, context, *make_data(), steps=2, name="cut", train=cut, **sections)
    resumed, _ = run(folder, context, *make_data(), steps=2, name="cut", resume=True, **sections)
    np.testing.assert_array_equal(resumed, first)


@pytest.mark.ci("NoisyStep")
@pytest.mark.slow
@pytest.mark.ranks(3)
@pytest.mark.parametrize("name", ["Noisy", "NoisyStep"])
def test_only_the_generators_of_samples_differ_between_ranks(name, context, folder, capfd):
    model = {"name": name, "folder": str(folder)}
    _, lines = run(folder, context, *make_data(21), steps=2, model=model)
    draws = np.concatenate([np.loadtxt(path)[-2:] for path in folder.glob("*.txt")])
    assert len(np.unique(draws[:, 0])) == 2 and len(np.unique(draws[:, 1:])) == 42
    assert "warning" not in lines + capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.ranks(3)
@pytest.mark.parametrize("route", ["allreduce", "accumulated", "zero 3 accumulated"])
def test_a_built_in_model_gets_the_loss_of_the_whole_batch(route, context, folder):
    x, y = make_data()
    data = store(folder / "data", context, {"x": x.numpy(), "label": y.numpy()})
    sections = {"data": {"train": data}, "model": {"name": "mlp", "hidden": [5]}, "optim": SGD}
    sections["loss"] = {"name": f"{code.__name__}:rmse"}
    batch = {"global_batch": len(x), "epochs": 2}
    split = ROUTES[route] | {"train": batch | ROUTES[route].get("train", {})}
    actual = read_checkpoint(train(folder / "run", context, **sections, **split))
    if context.is_root:
        expected = read_checkpoint(
            train(folder / "alone", context.alone(), train=batch, **sections)
        )
        np.testing.assert_allclose(
            *(c.buffers["parameters"] for c in (actual, expected)), atol=1e-5
        )


@pytest.mark.slow
@pytest.mark.ranks(2)
def test_ranks_that_update_alone_join_only_their_micro_batches(context, folder):
    sections = {"model": {"name": "Net"}, "loss": {"name": "rmse"}}
    sections["sync"] = {"strategy": "local_sgd", "recipe": False, "by_node": False}
    whole, split = (
        run(folder, context, *make_data(16), name=str(n), train={"micro_batches": n}, **sections)
        for n in (2, 8)
    )
    assert GATHERS in split[1] and GATHERS not in whole[1]
    np.testing.assert_allclose(split[0], whole[0], atol=1e-6)


@pytest.mark.slow
@pytest.mark.ranks(2)
def test_a_parameter_that_each_rank_changes_stops_the_run(context, folder):
    model = {"name": "Net", "kind": "actnorm"}
    with pytest.raises(ConfigError) as raised:
        run(folder, context, *make_data(), model=model)
    assert raised.value.setting == "train.per_rank_state"
    run(folder, context, *make_data(), name="again", model=model, train={"per_rank_state": True})
