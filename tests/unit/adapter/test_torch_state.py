"""The state, dtypes, random numbers and errors of a PyTorch module in a run."""

import io
import itertools
import random
from collections import deque
from types import SimpleNamespace

import numpy as np
import pytest

from mpidl.assembly.python_state import PythonReplicas
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import CheckpointError, ConfigError, MpidlError
from mpidl.nn import Model
from tests.support.raising import raises

torch = pytest.importorskip("torch")
nn = torch.nn
from mpidl.adapter.loss import TorchLoss  # noqa: E402  (needs PyTorch)
from mpidl.adapter.module import TorchModule  # noqa: E402

pytestmark = pytest.mark.ci

BATCHES = np.random.default_rng(0).standard_normal((6, 5, 4)).astype(np.float32)


class Net(nn.Module):
    """Two layers with a function of (module, hidden values) between them."""

    def __init__(self, setup=None, between=None):
        super().__init__()
        self.inner, self.head = nn.Linear(4, 4), nn.Linear(4, 2)
        self.between = between
        if setup:
            setup(self)

    def forward(self, x):
        hidden = self.inner(x).tanh()
        return self.head(self.between(self, hidden) if self.between else hidden)


def build(make, seed=0):
    layer = TorchModule(make)
    model = Model([layer], (4,), NumpyOps(), dtype=layer.parameter_dtype((4,)))
    model.parameters.initialize(seed)
    return layer, model


def train(model, steps):
    outputs = []
    for step in steps:
        model.runtime.step = step
        y, backward = model.forward(BATCHES[step], train=True)
        outputs.append(y.copy())
        backward(y.copy())
        model.parameters.values -= 0.05 * model.parameters.gradients
    return outputs


def train_plainly(module, steps, dtype=torch.float32):
    optimizer, outputs = torch.optim.SGD(module.parameters(), 0.05), []
    for step in steps:
        optimizer.zero_grad()
        y = module.train()(torch.from_numpy(BATCHES[step]).to(dtype))
        y.backward(y.detach())
        optimizer.step()
        outputs.append(y.detach().numpy())
    return outputs


def buffers(net):
    net.register_buffer("assigned", torch.eye(4))
    net.register_buffer("previous", torch.eye(4))
    net.register_buffer("data", torch.zeros(4))
    net.register_buffer("order", torch.arange(4))
    net.register_buffer("mask", torch.ones(4, dtype=torch.bool))
    net.register_buffer("half_mean", torch.zeros(4, dtype=torch.bfloat16))
    net.register_buffer("wide", torch.full((4,), 1 / 3, dtype=torch.float64))
    net.register_buffer("phase", torch.ones(4, dtype=torch.complex64))
    net.frozen = nn.Parameter(torch.zeros(4), requires_grad=False)
    net.head.register_buffer("shared", net.data)


def update_buffers(net, h):
    mean = h.detach().mean(0)
    y = (h @ net.assigned.t() @ net.previous)[:, net.order] * net.mask + net.head.shared
    if net.training:
        net.previous, net.assigned = net.assigned, net.assigned + 0.1 * mean
        net.data.data.add_(mean)
        net.order, net.mask = net.order.roll(1), mean > -0.2
        net.half_mean += mean
        net.wide += 1e-9
        net.phase.mul_(1j)
        net.frozen.data = net.frozen + mean
    return y + net.half_mean + ((net.wide - 1 / 3) * 1e8).float() + net.phase.real + net.frozen


def irregular(net):
    net.register_buffer("late", None)
    net.register_buffer("queue", torch.zeros(1, 4))
    net.register_buffer("resized", torch.ones(1))
    net.register_buffer("hidden", torch.zeros(4), persistent=False)


def update_irregular(net, h):
    mean = h.detach().mean(0)
    if net.training:
        net.late = mean if net.late is None else (net.late + mean) / 2
        net.queue = torch.cat([net.queue, mean[None]])
        net.resized.resize_(4).copy_(mean)
        net.hidden += mean
    return h + net.late + net.queue.mean(0) + net.resized + net.hidden


def attributes(net):
    net.ready, net.history, net.schedule = False, deque(maxlen=2), SimpleNamespace(passes=0)
    net.generator = torch.Generator().manual_seed(1)
    net.inner.generator = net.generator
    net.rngs = [np.random.default_rng(1), random.Random(1)]
    net.permutation = torch.randperm(4)
    net.offset = float(np.random.rand()) + random.random()  # noqa: NPY002


def update_attributes(net, h):
    if net.training:
        if not net.ready:
            net.scale, net.ready = 1 / h.detach().std(), True
        net.schedule.passes += 1
        net.history.append(h.detach().mean())
        h = (
            h
            + torch.rand(4, generator=net.generator)
            - torch.rand(4, generator=net.inner.generator)
        )
        h = h + net.rngs[0].random() - net.rngs[1].random()
    return h[:, net.permutation] * net.scale + sum(net.history) / net.schedule.passes + net.offset


class WithExtraState(Net):
    def __init__(self):
        super().__init__()
        passes = [0]  # only the extra state reaches it
        self.count = lambda step=0: passes.append(passes.pop() + step) or passes[0]

    def get_extra_state(self):
        return {"passes": self.count()}

    def set_extra_state(self, state):
        self.count(state["passes"] - self.count())

    def forward(self, x):
        return super().forward(x) / max(self.count(self.training), 1)


STATEFUL = {
    "buffers": lambda: Net(buffers, update_buffers),
    "irregular": lambda: Net(irregular, update_irregular),
    "attributes": lambda: Net(attributes, update_attributes),
    "extra": WithExtraState,
    "lazy": lambda: nn.Sequential(nn.LazyLinear(4), nn.LazyBatchNorm1d(), WithExtraState()),
}


@pytest.mark.core("extra")
@pytest.mark.ci("buffers", "irregular", "attributes")
@pytest.mark.slow
@pytest.mark.parametrize("kind", STATEFUL)
def test_state_evolves_as_in_pytorch_and_is_restored_exactly(kind):
    layer, model = build(STATEFUL[kind], seed=3)
    expected = train_plainly(layer.new_module(), range(6))
    outputs = train(model, range(3))
    flat = model.parameters
    values, state, export = flat.values.copy(), flat.state.copy(), layer.export_state()
    prediction = model.forward(BATCHES[0])[0].copy()
    outputs += train(model, range(3, 6))
    np.testing.assert_allclose(outputs, expected, rtol=1e-4, atol=1e-5)
    assert not export.lost and layer.advancing
    for other_layer, other in ((layer, model), build(STATEFUL[kind])):
        other.parameters.values[...], other.parameters.state[...] = values, state
        other_layer.import_state(export.data)
        np.testing.assert_array_equal(other.forward(BATCHES[0])[0], prediction)
        np.testing.assert_array_equal(train(other, range(3, 6)), outputs[3:])


def test_no_saved_state_means_the_newly_constructed_module():
    layer, model = build(STATEFUL["attributes"])
    train(model, range(2))
    layer.import_state(b"")
    assert layer.export_state().data == b"" and not hasattr(layer.module, "scale")
    with raises(CheckpointError):
        layer.import_state(b"\x01\x02")


@pytest.mark.core
def test_a_module_that_exists_already_is_not_changed():
    net = STATEFUL["attributes"]()
    _, model = build(lambda: net)
    train(model, range(1))
    assert not net.ready and model.parameters.values.any()


@pytest.mark.parametrize("holder", ["global", "class", "array"])
def test_a_large_module_leaves_the_tensors_of_the_program_unchanged(monkeypatch, holder):
    monkeypatch.setattr("mpidl.adapter.tracking.factory.LARGE", 0)
    array = np.ones(4, np.float32)
    center = torch.from_numpy(array)
    if holder == "global":
        monkeypatch.setitem(globals(), "CENTER", center)
    elif holder == "class":
        monkeypatch.setattr(Net, "CENTER", center, raising=False)

    def setup(net):
        net.register_buffer("center", torch.from_numpy(array) if holder == "array" else center)

    layer, model = build(lambda: Net(setup, lambda net, h: h + net.center.add_(1)))
    train(model, range(1))
    assert center.tolist() == [1] * 4 and layer.module.center.tolist() == [2] * 4
    assert layer.is_constructed_once == (holder == "array")


def test_data_of_the_program_is_changed_by_training_passes_only():
    center, array, calls = torch.ones(4), np.ones(4, np.float32), []

    def setup(net):
        net.register_buffer("center", center)
        net.register_buffer("scale", torch.from_numpy(array))
        net.calls = calls

    def between(net, h):
        net.calls.append(1)
        return h + net.center.add_(1) + net.scale.add_(1)

    layer, model = build(lambda: Net(setup, between))
    train(model, range(1))
    assert calls == [1] and center.tolist() == array.tolist() == [1] * 4
    assert layer.module.center.tolist() == layer.module.scale.tolist() == [2] * 4


def test_global_generators_follow_from_the_key_and_are_left_unchanged():
    def noise(net, h):
        return h + torch.rand(()) + np.random.rand() + random.random()  # noqa: NPY002

    def states():
        numpy = np.random.get_state()  # noqa: NPY002
        return torch.get_rng_state().tolist(), numpy[1].tolist(), numpy[2], random.getstate()

    before = states()
    _, model = build(lambda: Net(attributes, noise))
    loss = TorchLoss(model.ops, lambda y, t: noise(None, y - t).square().mean(), "loss")
    loss.runtime = model.runtime
    results = []
    for step in (1, 2, 1):
        model.runtime.step = step
        y = model.forward(BATCHES[0], train=True)[0]
        results.append((y.sum(), loss(BATCHES[0], BATCHES[1], 5).total))
    assert results[0] == results[2] and not set(results[0]) & set(results[1])
    assert states() == before


def forces(net, h):
    h = h.detach().requires_grad_()
    return torch.autograd.grad(net.inner(h).sin().sum(), h, create_graph=net.training)[0]


def jacobian(net, h):
    return torch.func.vmap(torch.func.grad(lambda row: net.inner(row).sin().sum()))(h)


@pytest.mark.parametrize("between", [forces, jacobian])
def test_forward_may_differentiate_in_training_and_evaluation(between):
    layer, model = build(lambda: Net(None, between))
    plain = layer.new_module()
    np.testing.assert_allclose(train(model, range(2)), train_plainly(plain, range(2)), atol=1e-6)
    expected = plain.eval()(torch.from_numpy(BATCHES[0])).detach()
    np.testing.assert_allclose(model.forward(BATCHES[0])[0], expected, atol=1e-6)


def test_a_float64_module_computes_in_float64():
    layer, model = build(lambda: Net().double())
    expected = train_plainly(layer.new_module(), range(3), torch.float64)
    np.testing.assert_allclose(train(model, range(3)), expected, rtol=1e-13)
    assert not list(layer.warnings(1))


def test_float32_and_float64_layers_keep_their_dtypes():
    layer, model = build(lambda: Net(lambda net: net.head.double(), lambda net, h: h.double()))
    expected = train_plainly(layer.new_module(), range(3))
    np.testing.assert_allclose(train(model, range(3)), expected, atol=1e-6)
    dtypes = layer.module.inner.weight.dtype, layer.module.head.weight.dtype
    assert dtypes == (torch.float32, torch.float64) and not list(layer.warnings(1))


@pytest.mark.parametrize(
    ("setup", "between", "name"),
    [
        (lambda net: net.bfloat16(), None, "inner.weight"),
        (lambda net: net.head.double(), None, "head.weight"),
        (lambda net: setattr(net, "view", net.inner.weight.detach().t()), None, "view"),
        (lambda net: setattr(net, "rng", np.random.default_rng()), None, "rng"),
    ],
)
def test_differences_from_pytorch_are_named(setup, between, name):
    layer, model = build(lambda: Net(setup, between))
    train(model, range(1))
    (warning,) = layer.warnings(1)
    assert name in warning


def test_state_that_cannot_be_saved_is_named():
    def keep(net, h):
        net.posterior = torch.distributions.Normal(h, 1.0)
        net.stream = io.BytesIO(bytes(next(net.ids)))
        return h

    def set_up(net):
        net.idle, net.ids, net.stream = itertools.count(), itertools.count(), io.StringIO()

    layer, model = build(lambda: Net(set_up, keep))
    train(model, range(1))
    export = layer.export_state()
    assert export.advanced == ("ids", "stream") and export.lost == ("stream", "posterior")


@pytest.mark.core
def test_caches_and_records_do_not_count_as_advancing_state():
    def setup(net):
        net.table, net.norm = None, nn.BatchNorm1d(4)
        nn.utils.weight_norm(net.head)

    def between(net, h):
        net.table = torch.arange(4) if net.table is None else net.table
        net.last = h
        return net.norm(h) + net.table

    with pytest.warns(FutureWarning):
        layer, _ = build(lambda: Net(setup, between))
    assert not layer.advancing and not list(layer.warnings(2))
    assert {"table", "last", "head.weight", "norm.running_mean"} <= layer.harmless


def misspelled(net, h):
    return net.missing(h)


def only_training(net, h):
    return h if net.training else h.missing


def test_an_error_of_the_trial_shows_the_users_line():
    with raises(ConfigError, r"(?s)AttributeError.*misspelled\n", setting="model.name"):
        build(lambda: nn.Sequential(Net(None, misspelled)))


def test_a_failure_in_evaluation_mode_rejects_only_runs_that_evaluate(context, capsys):
    _, model = build(lambda: Net(None, only_training))
    replicas = PythonReplicas(model, context, None)
    replicas.check_evaluation(is_needed=False)
    assert "only_training" in capsys.readouterr().err and train(model, range(1))
    with raises(ConfigError, "only_training", setting="model.name"):
        replicas.check_evaluation(is_needed=True)


def test_an_error_in_training_names_the_layer():
    _, model = build(lambda: nn.Sequential(nn.Identity(), Net(None, lambda net, h: h.view(2, 4))))
    with raises(MpidlError, r"(?s)RuntimeError.* 1, a Net.*<lambda>", setting="model.name"):
        train(model, range(1))


class Weighted(nn.Module):
    def __init__(self, trainable=False):
        super().__init__()
        self.log_variance = nn.Parameter(torch.zeros(()), requires_grad=trainable)
        self.calls = 0

    def forward(self, outputs, targets):
        self.calls += 1
        return (outputs - targets).square().mean() / self.calls + self.log_variance


def test_a_loss_keeps_its_state_and_rejects_parameters_outside_a_module():
    def compute(loss):
        return loss(BATCHES[0], BATCHES[1], 5).total

    first, second = (TorchLoss(NumpyOps(), Weighted(), "loss", Weighted) for _ in range(2))
    first.try_on(compute)
    assert compute(first) == compute(second) != compute(second)
    first.import_state(second.export_state().data)
    assert compute(first) == compute(second)
    with raises(ConfigError, "Parameter", setting="loss.name"):
        TorchLoss(NumpyOps(), Weighted(trainable=True).forward, "loss").try_on(compute)
