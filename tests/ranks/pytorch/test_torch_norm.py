"""Synchronized batch norm against PyTorch's batch norm of the whole batch."""

import copy
import pickle
from concurrent.futures import ThreadPoolExecutor

import pytest

from mpidl import distributed as dist
from mpidl.errors import ConfigError
from tests.support.raising import raises

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402
from torch.nn.functional import batch_norm  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402

import mpidl.torch as hvd  # noqa: E402
from mpidl.adapter.batch_norm import (  # noqa: E402
    BatchNormCalls,
    NormReduction,
    synchronize_batch_norm,
    synchronized_pass,
)

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.ranks(2, 3),
    pytest.mark.default_device,
    pytest.mark.environments("host", "cuda", "rocm"),
]


class NormAct(nn.BatchNorm1d):
    def forward(self, x):
        return super().forward(x).tanh()


def standardize(x):
    return batch_norm(x, None, None, training=True)


class Net(nn.Module):
    def __init__(self, norm=standardize, reentrant=None):
        super().__init__()
        self.first, self.norm, self.reentrant = nn.Linear(3, 3), norm, reentrant

    def forward(self, x):
        x = self.first(x).tanh()
        if self.reentrant is None:
            return self.norm(x)
        return checkpoint(self.norm, x, use_reentrant=self.reentrant)


class Forces(Net):
    def forward(self, x):
        x = x.detach().requires_grad_()
        energy = super().forward(x).sin().sum()
        return torch.autograd.grad(energy, x, create_graph=True)[0]


def hooked():
    norm = nn.BatchNorm1d(3)
    norm.register_forward_hook(lambda layer, inputs, output: output.sin())
    return Net(norm)


def without_bias():
    norm = nn.BatchNorm1d(3, momentum=None)
    norm.bias = None
    return Net(norm)


MODULES = {
    "subclass": lambda: Net(NormAct(3)),
    "hook": hooked,
    "without bias": without_bias,
    "SyncBatchNorm": lambda: Net(nn.SyncBatchNorm(3, affine=False)),
    "functional": Net,
    "reentrant": lambda: Net(NormAct(3), reentrant=True),
    "non-reentrant": lambda: Net(nn.BatchNorm1d(3), reentrant=False),
    "reentrant function": lambda: Net(reentrant=True),
    "non-reentrant function": lambda: Net(reentrant=False),
    "second derivative": lambda: Forces(nn.BatchNorm1d(3)),
}


@pytest.fixture(scope="module", autouse=True)
def world():
    hvd.init()
    yield
    hvd.shutdown()


@pytest.fixture
def reduction():
    torch.manual_seed(0)
    reduction = NormReduction()
    reduction.reduce = dist.all_reduce
    return reduction


def local_rows(first):
    """Return this rank's rows of 9, if rank 0 has `first` of them."""
    bounds = [0, first, 9] if dist.size() == 2 else [0, first, 6, 9]
    return slice(*bounds[dist.rank() :][:2])


def assert_same_training(module, reference, weight=1.0):
    for actual, expected in zip(module.parameters(), reference.parameters(), strict=True):
        torch.testing.assert_close(hvd.allreduce(actual.grad * weight, op=hvd.Sum), expected.grad)
    torch.testing.assert_close(list(module.buffers()), list(reference.buffers()))


@pytest.mark.parametrize("first", [0, 1, 4])
@pytest.mark.parametrize("name", MODULES)
def test_outputs_gradients_and_buffers_are_those_of_one_process(name, first, reduction):
    module = MODULES[name]().double()
    reference, rows = copy.deepcopy(module), local_rows(first)
    synchronize_batch_norm(module, reduction)
    x, target = torch.randn(2, 9, 3, dtype=torch.float64)
    reduction.weight = len(x[rows]) / 9
    expected, actual = reference(x), module(x[rows])
    torch.testing.assert_close(actual, expected[rows])
    (expected - target).square().mean().backward()
    ((actual - target[rows]).square().sum() / max(actual.numel(), 1)).backward()
    assert_same_training(module, reference, reduction.weight)


@pytest.mark.parametrize("name", ["subclass", "second derivative"])
def test_placeholder_samples_have_no_effect(name, reduction):
    module = MODULES[name]().double()
    reference, rows = copy.deepcopy(module), local_rows(0)
    synchronize_batch_norm(module, reduction)
    x = torch.randn(9, 3, dtype=torch.float64)
    reduction.absent = dist.rank() == 0
    reference(x).square().sum().backward()
    (module(x[:2] if reduction.absent else x[rows]).square().sum() * bool(dist.rank())).backward()
    assert_same_training(module, reference)


@pytest.mark.filterwarnings("ignore:Using backward")
def test_weights_apply_to_a_backward_pass_that_creates_a_graph(reduction):
    module = Net(NormAct(3)).double()
    reference, x = copy.deepcopy(module), torch.randn(9, 3, dtype=torch.float64)
    synchronize_batch_norm(module, reduction)
    reduction.weight = len(x[local_rows(1)]) / 9
    reference(x).exp().mean().backward()
    module(x[local_rows(1)]).exp().mean().backward(create_graph=True)
    assert_same_training(module, reference, reduction.weight)


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
def test_statistics_are_global_without_autograd(mode, reduction):
    module, reference = nn.BatchNorm2d(3), nn.BatchNorm2d(3)
    synchronize_batch_norm(module, reduction)
    x = torch.randn(9, 3, 2, 2).to(memory_format=torch.channels_last)
    with mode():
        output = module(x[local_rows(4)])
        torch.testing.assert_close(output, reference(x)[local_rows(4)])
    assert output.is_contiguous(memory_format=torch.channels_last)
    torch.testing.assert_close(module.state_dict(), reference.state_dict())


@pytest.mark.parametrize("affine", [True, False])
def test_autocast_keeps_its_dtypes(affine, reduction):
    module = Net(nn.BatchNorm1d(3, affine=affine))
    reference, x = copy.deepcopy(module), torch.randn(9, 3)
    synchronize_batch_norm(module, reduction)
    with torch.autocast("cpu", torch.bfloat16):
        actual, expected = module(x[local_rows(4)]), reference(x)
    torch.testing.assert_close(actual, expected[local_rows(4)])
    actual.square().sum().backward()
    assert module.first.weight.grad.isfinite().all()
    torch.testing.assert_close(list(module.buffers()), list(reference.buffers()))


def test_recomputation_in_another_thread_is_synchronized(reduction):
    calls = []
    reduction.reduce = calls.append
    module = Net(reentrant=True)
    synchronize_batch_norm(module, reduction)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(module(torch.randn(4, 3)).sum().backward).result()
    assert len(calls) == 3


@pytest.mark.parametrize("reentrant", [True, False])
def test_a_pass_covers_its_recomputation_in_another_thread_but_no_other_work(reentrant, reduction):
    calls = []
    reduction.reduce = calls.append
    module, x = Net(reentrant=reentrant), torch.randn(4, 3)
    synchronize_batch_norm(module, reduction)
    with synchronized_pass(reduction), ThreadPoolExecutor(1) as pool:
        pool.submit(standardize, x).result()
        assert not calls
        pool.submit(module(x).sum().backward).result()
    assert len(calls) == 3


def test_one_value_in_the_global_batch_is_an_error_on_all_ranks(reduction):
    module = nn.BatchNorm1d(3)
    synchronize_batch_norm(module, reduction)
    with raises(ValueError, match="per channel"):
        module(torch.ones(int(dist.rank() == 0), 3))
    with raises(ValueError, match="per channel"):
        nn.BatchNorm1d(3)(torch.ones(1, 3))


@pytest.mark.ci
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:Converting a tensor")
@pytest.mark.host_only
def test_copies_exports_and_other_modules_use_no_collective(reduction):
    calls = []
    reduction.reduce = calls.append
    module, x = Net(nn.BatchNorm1d(3)), torch.randn(4, 3)
    synchronize_batch_norm(module, reduction)
    assert b"mpidl" not in pickle.dumps(module)
    others = copy.deepcopy(module), pickle.loads(pickle.dumps(module)), Net()
    for other in (*others, torch.jit.script(nn.BatchNorm1d(3))):
        other(x).sum().backward()
    torch.jit.trace(module, x, check_trace=False)
    module.eval()(x)
    assert not calls


def test_in_lockstep_copies_are_synchronized_and_other_layers_are_rejected(reduction):
    class Foreign(nn.BatchNorm1d):
        pass

    module, x = nn.BatchNorm1d(3), torch.randn(9, 3)
    synchronize_batch_norm(module, reduction)
    reduction.lockstep = True
    actual = copy.deepcopy(module)(x[local_rows(1)])
    with raises(ConfigError, match="Foreign"):
        Foreign(3)(x)
    reduction.lockstep = False
    torch.testing.assert_close(actual, Foreign(3)(x)[local_rows(1)])


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="this PyTorch has no TorchScript")
def test_scripted_batch_norm_is_rejected_unless_its_statistics_are_fixed(reduction):
    with raises(ConfigError, match="TorchScript"):
        synchronize_batch_norm(Net(torch.jit.script(nn.BatchNorm1d(3))), reduction)
    traced = torch.jit.trace(nn.BatchNorm1d(3).eval(), torch.ones(2, 3))
    frozen = torch.jit.freeze(traced)
    container = torch.jit.script(nn.ModuleList([nn.ReLU()]))
    parent = torch.jit.script(nn.Sequential(nn.BatchNorm1d(3).eval()))
    synchronize_batch_norm(nn.ModuleList([traced.train(), frozen, container, parent]), reduction)


def test_functional_calls_are_recorded():
    norm, x = nn.BatchNorm1d(3), torch.randn(4, 3)
    with BatchNormCalls() as calls:
        Net()(x)
        torch.batch_norm(x, None, None, norm.running_mean, norm.running_var, True, 0.1, 1e-5, False)
        norm.eval()(x)
    assert calls.count == 2
    assert [*map(id, calls.buffers)] == [id(norm.running_mean), id(norm.running_var)]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["subclass", "functional"])
def test_compiled_modules_are_synchronized(name, reduction):
    module = MODULES[name]().double()
    reference, rows = copy.deepcopy(module), local_rows(1)
    synchronize_batch_norm(module, reduction)
    x = torch.randn(9, 3, dtype=torch.float64)
    reference(x).sin().sum().backward()
    graphs = []
    compiled = torch.compile(module, backend=lambda graph, _: graphs.append(graph.code) or graph)
    compiled(x[rows]).sin().sum().backward()
    assert graphs and not any("batch_norm" in code for code in graphs)
    assert_same_training(module, reference)


@pytest.mark.slow
def test_evaluation_compiles_to_one_graph(reduction):
    module, x = Net(nn.BatchNorm1d(3)).eval(), torch.randn(4, 3)
    synchronize_batch_norm(module, reduction)
    torch.compiler.reset()
    torch.testing.assert_close(torch.compile(module, backend="eager", fullgraph=True)(x), module(x))


class Closure(Net):
    def forward(self, x):
        return (lambda: self.norm(self.first(x)))()


class Caller(nn.Module):
    """Calls a module that is not its submodule."""

    def __init__(self, called):
        super().__init__()
        self.called = [called]

    def forward(self, x):
        return self.called[0](x.cos())


COMPILED = {
    "layer": lambda: nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3)),
    "subclass": MODULES["subclass"],
    "functional": Net,
    "closure": Closure,
}


@pytest.mark.slow
@pytest.mark.parametrize("name", COMPILED)
def test_other_modules_compile_to_one_graph_that_registered_modules_do_not_reuse(name, reduction):
    if name == "closure" and torch.__version__ < "2.6":
        pytest.skip("mpidl cannot find the module in the closures of this version's compiler")
    module, other = COMPILED[name]().double(), COMPILED[name]().double()
    reference, rows = copy.deepcopy(module), local_rows(4)
    synchronize_batch_norm(module, reduction)
    torch.compiler.reset()
    x = torch.randn(9, 3, dtype=torch.float64)
    for wrap in (lambda inner: inner, Caller):
        whole = torch.compile(wrap(other), backend="aot_eager", fullgraph=True)
        torch.testing.assert_close(whole(x[rows]), wrap(other)(x[rows]))
        actual = torch.compile(wrap(module), backend="aot_eager")(x[rows])
        torch.testing.assert_close(actual, wrap(reference)(x)[rows])


GAINS = {
    "row": lambda net, task: net.table[task],
    "computed": lambda net, task: net.weight * task,
    "own parameter": lambda net, task: net.gains[task],
    "parameter or computed": lambda net, task: net.weight.exp() if task else net.weight,
    "parameter or none": lambda net, task: net.weight if task else None,
    "one parameter": lambda net, task: net.weight,
}


class Conditional(nn.Module):
    def __init__(self, select):
        super().__init__()
        self.select = select
        self.table = nn.Parameter(torch.randn(3, 3))
        self.weight = nn.Parameter(torch.randn(3))
        self.gains = nn.ParameterList(torch.randn(3) for _ in range(3))
        self.register_buffer("running_mean", torch.zeros(3))
        self.register_buffer("running_var", torch.ones(3))

    def forward(self, x, task):
        statistics = self.running_mean, self.running_var
        return batch_norm(x, *statistics, self.select(self, task), self.table[task], training=True)

    def forward_whole_batch(self, x, tasks):
        gains = [self.select(self, task) for task in tasks]
        gains = torch.stack([x.new_ones(3) if gain is None else gain for gain in gains])
        return standardize(x) * gains + self.table[tasks]


class Assigning(Conditional):
    def __init__(self):
        super().__init__(GAINS["own parameter"])
        self.norm = nn.BatchNorm1d(3, affine=False)
        self.norm.weight = self.gains[0]

    def forward(self, x, task):
        self.norm.weight = self.gains[task]
        return self.norm(x) + self.table[task]


@pytest.mark.parametrize(("first", "order"), [(0, 1), (4, 1), (1, 2)])
@pytest.mark.parametrize("gain", [*GAINS, "assigned to a layer"])
def test_each_rank_may_pass_another_weight(gain, first, order, reduction):
    module = (Conditional(GAINS[gain]) if gain in GAINS else Assigning()).double()
    reference = copy.deepcopy(module)
    synchronize_batch_norm(module, reduction)
    x = torch.randn(9, 3, dtype=torch.float64, requires_grad=True)
    local = x[local_rows(first)]
    counts = dist.all_gather_object(len(local))
    tasks = [rank for rank, count in enumerate(counts) for _ in range(count)]

    def differentiate(y, net):
        if order == 2:
            (y,) = torch.autograd.grad(y.sin().sum(), x, create_graph=True)
        return torch.autograd.grad(y.sin().sum(), [x, *net.parameters()], materialize_grads=True)

    actual = differentiate(module(local, dist.rank()), module)
    expected = differentiate(reference.forward_whole_batch(x, tasks), reference)
    torch.testing.assert_close([hvd.allreduce(each, op=hvd.Sum) for each in actual], expected)


def test_a_function_with_one_whole_parameter_has_the_bits_of_a_layer(reduction):
    module = Conditional(GAINS["one parameter"])
    layer = nn.BatchNorm1d(3)
    layer.load_state_dict({"weight": module.weight, "bias": module.table[0]}, strict=False)
    synchronize_batch_norm(nn.ModuleList([module, layer]), reduction)
    x = torch.randn(9, 3, 20)[local_rows(4)].requires_grad_()
    results = [(y, torch.autograd.grad(y.sin().sum(), x)) for y in (module(x, 0), layer(x))]
    torch.testing.assert_close(*results, rtol=0, atol=0)
