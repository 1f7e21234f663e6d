"""Loops under `mpidl.torch` compute what plain PyTorch computes in one process."""

import copy
import io
import random

import numpy as np
import pytest

from mpidl.errors import MpidlError, NumericsError
from tests.support.raising import raises

torch = pytest.importorskip("torch")
from torch import nn  # noqa: E402
from torch.nn.functional import mse_loss  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402
from torch.utils.data import DataLoader, Subset, TensorDataset  # noqa: E402

import mpidl.torch as hvd  # noqa: E402

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.default_device,
    pytest.mark.environments("host", "cuda", "rocm"),
    pytest.mark.ci,
]
OVERLAP = {"overlap": "thread", "bucket_mib": 1e-5}


@pytest.fixture(scope="module", autouse=True)
def world():
    hvd.init()
    yield
    hvd.shutdown()


def batches(samples=24, batch_size=6, **options):
    generator = torch.Generator().manual_seed(1)
    x, y = torch.randn(2, samples, 4, generator=generator, dtype=torch.float64)
    return DataLoader(TensorDataset(x, y), batch_size, **options)


def mlp(*middle):
    return nn.Sequential(nn.Linear(4, 4), *middle, nn.Tanh(), nn.Linear(4, 4)).double()


def adamw(parameters):
    return torch.optim.AdamW(parameters, 0.02, eps=1e-3, weight_decay=0.1)


def epoch(model, optimizer, loader, edit=lambda: None):
    for x, y in loader:
        optimizer.zero_grad()
        mse_loss(model(x), y).backward()
        edit()
        optimizer.step()


def shared(share, model, loader=None):
    optimizer = adamw(model.parameters())
    return model, optimizer, share(model, optimizer, loader or batches())


def on_all_ranks(**options):
    return lambda *loop: hvd.use_all_ranks(*loop, quiet=False, **options)


def like_horovod(**options):
    def share(model, optimizer, loader):
        hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)
        return hvd.share_batches(loader)

    return share


def assert_like_one_process(loop, share):
    results = []
    for how in (lambda model, optimizer, loader: loader, share):
        torch.manual_seed(0)
        result = loop(how)
        results.append(result.state_dict() if isinstance(result, nn.Module) else result)
    torch.testing.assert_close(results[1], results[0], rtol=1e-9, atol=1e-11)


def clipping_and_scaling(share):
    model, optimizer, loader = shared(share, mlp())
    scaler = torch.amp.GradScaler("cpu")
    for x, y in loader:
        optimizer.zero_grad()
        overflow = torch.where(x[:, 0] == loader.dataset[7][0][0], torch.inf, 1.0)
        scaler.scale((overflow[:, None] * (model(x) - y).square()).mean()).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        scaler.step(optimizer)
        scaler.update()
    assert scaler.get_scale() == 2**15
    return model


def accumulation_of_uneven_batches(share):
    model, optimizer, loader = shared(share, mlp(), batches(16, 5, shuffle=True))
    for _ in range(2):
        for step, (x, y) in enumerate(loader):
            mse_loss(model(x), y).backward()
            if step % 2:
                optimizer.step()
                optimizer.zero_grad(set_to_none=False)
    return model


def batch_norm_of_uneven_batches(share):
    norm = nn.Sequential(nn.Unflatten(1, (2, 2)), nn.BatchNorm1d(2), nn.Flatten())
    loop = shared(share, mlp(norm), batches(11, 5))
    epoch(*loop)
    return loop[0]


def retained_gradients(share):
    model, optimizer, loader = shared(share, mlp())
    kept = []
    epoch(model, optimizer, loader, lambda: kept.append(model[0].weight.grad.view(-1)))
    return kept


def gan(share):
    generator, generator_optimizer, loader = shared(share, mlp())
    critic, critic_optimizer, loader = shared(share, mlp(), loader)
    for x, y in loader:
        critic_optimizer.zero_grad()
        (critic(generator(x).detach()) - critic(y)).mean().backward()
        critic_optimizer.step()
        generator_optimizer.zero_grad()
        critic(generator(x)).mean().neg().backward()
        generator_optimizer.step()
    return nn.ModuleList([generator, critic])


def reentrant_checkpoints(share):
    model, optimizer, loader = shared(share, mlp())
    for step, (x, y) in enumerate(loader):
        optimizer.zero_grad()
        hidden = model[0](x)
        for _ in range(1 if step < 2 else 3):
            hidden = checkpoint(model[1:], hidden, use_reentrant=True)
        mse_loss(hidden, y).backward()
        optimizer.step()
    return model


def staged_freezing(share):
    model = mlp(nn.Linear(4, 4))
    model[0].requires_grad_(False)
    model[0].unused = nn.Linear(2, 2)
    optimizer = adamw([*model[0].parameters(), *model[3].parameters()])
    loader = share(model, optimizer, batches(12))
    epoch(model, optimizer, loader)
    model[0].requires_grad_(True)
    model[3].requires_grad_(False)
    model.zero_grad()
    optimizer.add_param_group({"params": model[1].parameters()})
    epoch(model, optimizer, loader)
    assert model[3].weight.grad is None and model[0].unused.weight.grad is None
    return model


def later_layers_and_optimizers(share):
    model, optimizer, loader = shared(share, mlp(nn.LazyLinear(4)))
    epoch(model, optimizer, loader)
    model[3] = nn.Linear(4, 4).double()
    model[0].weight.data = model[0].weight.data * 0.5
    model(loader.dataset[:2][0])
    scale = nn.Parameter(torch.ones(4, dtype=torch.float64))
    epoch(lambda x: model(x) * scale, adamw([*model.parameters(), scale]), loader)
    return model.state_dict() | {"scale": scale}


def line_search(share):
    model, _, loader = shared(share, mlp(), batches(7, 7))
    optimizer = torch.optim.LBFGS(model.parameters(), max_iter=3, line_search_fn="strong_wolfe")
    for x, y in loader:

        def closure(x=x, y=y):
            optimizer.zero_grad()
            loss = mse_loss(model(x), y)
            loss.backward()
            return loss.item()

        optimizer.step(closure)
    return model


def sparse_gradients(share):
    model = nn.Embedding(20, 4, sparse=True).double()
    optimizer = torch.optim.SparseAdam(model.parameters(), 0.1)
    loader = share(model, optimizer, batches())
    epoch(lambda x: model((x[:, 0] * 3 + 10).long()), optimizer, loader)
    return model


def routed_complex_parameters(share):
    model = nn.ParameterList(torch.randn(4, dtype=torch.complex128) for _ in range(3))
    model.register_buffer("mask", torch.tensor([True, False, True, True]))

    def forward(x):
        rows = [(row * model[int(row[0] > 0.8)]).abs() * model.mask for row in x]
        return torch.stack(rows)

    _, optimizer, loader = shared(share, model)
    epoch(forward, optimizer, loader)
    return model


def scaling_before_the_step(share):
    model, optimizer, loader = shared(share, mlp())
    epoch(model, optimizer, loader)
    epoch(model, optimizer, loader, lambda: model[2].bias.grad.mul_(3))
    return model


def unversioned_edits(share):
    model, optimizer, loader = shared(share, mlp())
    epoch(model, optimizer, loader, lambda: model[2].bias.grad.data.mul_(3))
    return model


def horovod_calls(share):
    model, optimizer, loader = shared(share, mlp())
    optimizer.register_step_post_hook(lambda *_: model[0].weight.data.mul_(0.9))
    optimizer.load_state_dict(optimizer.state_dict())

    def clip():
        getattr(optimizer, "synchronize", lambda: None)()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)

    epoch(model, optimizer, loader, clip)
    return model


def assigned_gradients(share):
    model, optimizer, loader = shared(share, mlp())
    for x, y in loader:
        gradients = torch.autograd.grad(mse_loss(model(x), y), list(model.parameters()))
        for parameter, gradient in zip(model.parameters(), gradients, strict=True):
            parameter.grad = gradient
        optimizer.step()
    return model


IN_BOTH = [gan, reentrant_checkpoints, staged_freezing, sparse_gradients, horovod_calls]


@pytest.mark.core("sparse_gradients-0")
@pytest.mark.slow("*-2", "later_layers_and_optimizers-0")
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("options", [{}, OVERLAP], ids=len)
@pytest.mark.parametrize(
    "loop",
    [
        *IN_BOTH,
        *(clipping_and_scaling, accumulation_of_uneven_batches, batch_norm_of_uneven_batches),
        *(retained_gradients, later_layers_and_optimizers, line_search, routed_complex_parameters),
    ],
)
def test_use_all_ranks_equals_one_process(loop, options, capsys):
    assert_like_one_process(loop, on_all_ranks(**options))
    assert "warning" not in capsys.readouterr().err


@pytest.mark.ci("*-2")
@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, OVERLAP], ids=len)
@pytest.mark.parametrize("loop", [*IN_BOTH, scaling_before_the_step, unversioned_edits])
def test_distributed_optimizer_equals_one_process(loop, options):
    assert_like_one_process(loop, like_horovod(**options))


def test_local_sgd_with_one_step_follows_unfrozen_and_reassigned_parameters():
    def loop(share):
        model = mlp()
        model[0].requires_grad_(False)
        optimizer = torch.optim.SGD(model.parameters(), 0.1, weight_decay=0.1)
        loader = share(model, optimizer, batches())
        epoch(model, optimizer, loader)
        model.requires_grad_(True)
        model[2].weight.data = model[2].weight.data * 0.5
        epoch(model, optimizer, loader)
        return model

    assert_like_one_process(loop, like_horovod(strategy="local_sgd", steps=1, start_epoch=2))


@pytest.mark.host_only
def test_nested_backward_passes_share_one_exchange():
    model, _, _ = shared(on_all_ranks(), mlp())
    exchange = hvd.gradients.exchange.exchanges_of(model.parameters())[0]
    sent = []
    for segments in (1, 3):
        hidden = torch.ones(2, 4, dtype=torch.float64, requires_grad=True)
        for _ in range(segments):
            hidden = checkpoint(model, hidden, use_reentrant=True)
        hidden.sum().backward()
        sent.append(exchange.strategy.report_sent())
    assert sent[1] == 2 * sent[0] > 0


@pytest.mark.core
@pytest.mark.ranks(2, 3)
def test_ranks_draw_different_noise_after_each_seeding():
    def seed():
        torch.manual_seed(0), np.random.seed(0), random.seed(0)  # noqa: NPY002

    def assert_different():
        noise = torch.rand(()).item(), np.random.random(), random.random()  # noqa: NPY002
        for values in zip(*hvd.allgather_object(noise), strict=True):
            assert len(set(values)) == hvd.size()

    seed()
    _, _, loader = shared(on_all_ranks(), mlp(), batches(6))
    assert_different()
    seed()
    for _ in loader:
        assert_different()


@pytest.mark.parametrize("share", [on_all_ranks(), like_horovod()], ids=["backward", "step"])
def test_the_guard_names_a_parameter_that_forward_changes(share):
    model, optimizer, loader = shared(share, mlp())

    def shift(layer, inputs):
        layer.bias.data += inputs[0].sum()

    model[2].register_forward_pre_hook(shift)
    with raises(NumericsError, match=r"2\.bias"):
        epoch(model, optimizer, loader)


def running_mean(share):
    model = mlp()
    model.register_buffer("center", torch.zeros((), dtype=torch.float64))

    def update(layer, inputs):
        layer.center = 0.9 * layer.center + 0.1 * inputs[0].mean()

    model.register_forward_pre_hook(update)
    epoch(*shared(share, model, batches(14, 7)))
    return model


def clamping_hook(share):
    model, optimizer, loader = shared(share, mlp(), batches(14, 7))
    model[0].weight.register_hook(lambda gradient: gradient.clamp(-0.02, 0.02))
    for x, y in loader:
        mse_loss(model(x), y).backward()  # accumulates
        optimizer.step()
    return model


def random_attributes(share):
    model = mlp()
    model.features = [torch.randn(4, dtype=torch.float64) + hvd.rank() * (share is SHARE)]
    model.offset = np.full(4, 0.5 + hvd.rank() * (share is SHARE))
    _, optimizer, loader = shared(share, model)
    epoch(lambda x: model(x * model.features[0] + x.new_tensor(model.offset)), optimizer, loader)
    return model


def line_search_of_a_sum(share, penalty=lambda model: 0):
    model, _, loader = shared(share, mlp(), batches(7, 7))
    optimizer = torch.optim.LBFGS(model.parameters(), max_iter=3, line_search_fn="strong_wolfe")
    for x, y in loader:

        def closure(x=x, y=y):
            optimizer.zero_grad()
            loss = mse_loss(model(x), y, reduction="sum") + penalty(model)
            loss.backward()
            return loss

        optimizer.step(closure)
    return model


def uneven_batches(share):
    loop = shared(share, mlp(), batches(8, 7))
    epoch(*loop)
    return loop[0]


SHARE = on_all_ranks()


@pytest.mark.parametrize(
    ("loop", "share"),
    [
        (running_mean, on_all_ranks(buffers="mean")),
        (uneven_batches, like_horovod()),
        *((loop, SHARE) for loop in (clamping_hook, random_attributes, assigned_gradients)),
        (line_search_of_a_sum, SHARE),
    ],
    ids=lambda function: function.__name__,
)
def test_further_patterns_equal_one_process(loop, share, capsys):
    assert_like_one_process(loop, share)
    assert "warning" not in capsys.readouterr().err


def clipped_assigned_gradients():
    model, optimizer, loader = shared(SHARE, mlp())
    x, y = next(iter(loader))
    (model[0].weight.grad,) = torch.autograd.grad(mse_loss(model(x), y), model[0].weight)
    nn.utils.clip_grad_norm_(model.parameters(), 0.01)
    optimizer.step()


def unknown_optimizer():
    model, _, loader = shared(SHARE, mlp())
    head = nn.Linear(4, 4).double()
    epoch(lambda x: head(model(x)), adamw(head.parameters()), loader)


def late_random_parameter():
    model, _, loader = shared(SHARE, mlp())
    scale = nn.Parameter(torch.rand(4, dtype=torch.float64))
    epoch(lambda x: model(x) * scale, adamw([*model.parameters(), scale]), loader)


def native_batch_norm():
    model, optimizer, loader = shared(SHARE, mlp())
    options = None, None, None, None, True, 0.1, 1e-5
    epoch(lambda x: torch.native_batch_norm(model(x), *options)[0], optimizer, loader)


def backward_of_a_vector():
    model, _, loader = shared(SHARE, mlp())
    for x, _ in loader:
        outputs = model(x)
        outputs.backward(torch.ones_like(outputs))


def cached_uneven_batches():
    model, optimizer, loader = shared(like_horovod(), mlp(), batches(7))
    epoch(model, optimizer, list(loader))


def share_subsets(wrap):
    hvd.share_batches(DataLoader(wrap(Subset(range(9), [hvd.rank()]))))


@pytest.mark.parametrize(
    ("loop", "word"),
    [
        (lambda: running_mean(SHARE), "buffers="),
        (clipped_assigned_gradients, "synchronize"),
        (unknown_optimizer, "AdamW"),
        (late_random_parameter, "broadcast_parameters"),
        (native_batch_norm, "synchronized=False"),
        (backward_of_a_vector, "several elements"),
        (cached_uneven_batches, "cached"),
        (lambda: line_search_of_a_sum(SHARE, lambda model: model[0].bias.square().sum()), "LBFGS"),
        (lambda: share_subsets(lambda subset: subset), "Subset"),
        (lambda: share_subsets(lambda subset: Subset(range(1), [0]) + subset), "Subset"),
    ],
)
def test_inexact_loops_stop_on_all_ranks(loop, word):
    with raises(MpidlError, match=word):
        loop()


def test_replicated_objects_can_be_copied_and_saved():
    model, optimizer, loader = shared(on_all_ranks(), mlp(nn.BatchNorm1d(4)))
    epoch(model, optimizer, loader)
    file = io.BytesIO()
    torch.save((model, optimizer), file)
    assert b"mpidl" not in file.getvalue() and loader.batch_size == 6
    wrapped = copy.deepcopy(hvd.DistributedDataParallel(copy.deepcopy(model)))
    wrapped(loader.dataset[hvd.rank() :][0]).square().sum().backward()
    for tensor in (wrapped.module[0].weight.grad, wrapped.module[1].running_mean):
        assert torch.equal(hvd.broadcast(tensor, 0), tensor)


def test_ranks_join_after_use_all_ranks():
    model, optimizer, _ = shared(on_all_ranks(), mlp())
    epoch(model, optimizer, batches(6 + 12 * hvd.rank()))
    assert hvd.join() == hvd.size() - 1
    assert torch.equal(hvd.broadcast(model[0].weight.detach(), 0), model[0].weight)
