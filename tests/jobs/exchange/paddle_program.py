"""Trains Paddle models on all ranks, and compares them with plain Paddle on the whole batch.

Importing Paddle takes seconds, so one job runs all cases. The first failure ends it.
"""

import inspect
import sys
from contextlib import nullcontext

import numpy as np
import paddle
from paddle import nn
from paddle.distributed.fleet.utils import recompute

import mpidl.distributed as dist
from mpidl import fleet
from mpidl.distributed.paddle import calls
from mpidl.errors import CollectiveError, ConfigError, MpidlError, NumericsError
from tests.support.collectives.paddle_calls import REDUCTIONS, check_paddle_calls
from tests.support.raising import raises

SAMPLES = list(range(12))
BATCHES = np.sort(np.random.default_rng(0).normal(size=(4, 12, 4)), axis=1).astype("float32")


class Net(nn.Layer):
    def __init__(self, case="plain"):
        super().__init__()
        self.case = case
        self.first = nn.Linear(4, 16)
        self.middle = nn.Linear(16, 16)
        self.last = nn.Linear(16, 1)
        self.rare = nn.Linear(4, 1)
        self.scale = self.create_parameter([], default_initializer=nn.initializer.Constant(1))
        self.first.weight.stop_gradient = case == "unfrozen"

    def forward(self, x):
        hidden = self.first(x).tanh()
        for _ in range(2):
            is_recomputed = self.case == "recompute"
            hidden = recompute(self.middle, hidden) if is_recomputed else self.middle(hidden)
        output = self.last(hidden) * self.scale
        if self.case == "branch" and (x[:, 0] > 0.5).any():  # never on rank 0
            output += self.rare(x) * (x[:, :1] > 0.5).astype(x.dtype)
        return {"output": output}


def loss_of(model, x):
    return (model(x)["output"] - x[:, :1]).square().mean()


def backward(case, model, x):
    is_distributed = isinstance(model, fleet.DataParallel)
    no_sync = model.no_sync if is_distributed else nullcontext
    if case in ("no_sync", "fused"):
        with no_sync():
            loss_of(model, 2 * x).backward()
        if is_distributed:
            assert len({*dist.all_gather_object(float(model._layers.scale.grad))}) > 1
    if case == "fused":
        if is_distributed:
            fleet.fused_allreduce_gradients(model.parameters(), None)
        return
    if case == "accumulate":
        loss_of(model, 2 * x).backward()
    if case == "evaluate" and fleet.is_first_worker():
        model(x)
    x.stop_gradient = case != "penalty"
    loss = loss_of(model, x)
    if case == "penalty":
        (slope,) = paddle.grad(model(x)["output"].sum(), x, create_graph=True)
        loss += slope.square().mean()
    loss.backward()
    if case == "clip":
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)


def train(case, *, distributed):
    paddle.seed(fleet.worker_index() if distributed else 0)
    dtype = "float64" if case == "float64" else "float32"
    model = net = Net(case).to(dtype=dtype)
    before = nn.Linear(4, 4) if case == "two_models" else nn.Identity()
    parameters = model.parameters() + before.parameters()
    clip = nn.ClipGradByGlobalNorm(0.1) if case == "grad_clip" else None
    optimizer = paddle.optimizer.Momentum(0.02, 0.9, parameters, weight_decay=0.1, grad_clip=clip)
    if case == "to_static":
        model = paddle.jit.to_static(model, full_graph=True)
    if distributed:
        optimizer = fleet.distributed_optimizer(optimizer)
        model = fleet.distributed_model(model)
        if case == "two_models":
            paddle.DataParallel(before)  # replaced by the next wrapper
        before = paddle.DataParallel(before)
    for step, batch in enumerate(BATCHES):
        rows = np.split(batch, fleet.worker_num())[fleet.worker_index()] if distributed else batch
        if step == 2:
            net.first.weight.stop_gradient = False
        backward(case, model, before(paddle.to_tensor(rows, dtype)))
        optimizer.step()
        optimizer.clear_grad(set_to_zero=step % 2 == 0)
    state = model.state_dict() | before.state_dict()
    return {name: tensor.numpy() for name, tensor in state.items()}


def compare(case, tolerance=2e-6):
    print(case, file=sys.stderr)
    expected = train(case, distributed=False)
    actual = train(case, distributed=True)
    np.testing.assert_equal(actual, dist.broadcast_object(actual))
    for name, values in expected.items():
        np.testing.assert_allclose(actual[name], values, rtol=0, atol=tolerance, err_msg=name)


def check_samplers():
    early = paddle.io.DistributedBatchSampler(SAMPLES, 2)
    with raises(ConfigError, match="same samples"):
        fleet.init(is_collective=True)
    early = fleet.DistributedBatchSampler(SAMPLES, 2, shuffle=True)
    dist.init_parallel_env()
    assert paddle.distributed.get_rank() == dist.get_rank()
    for sampler in early, paddle.io.DistributedBatchSampler(SAMPLES, 2):
        assert sorted(np.ravel(dist.all_gather_object(list(sampler)))) == SAMPLES


def check_training():
    cases = "plain clip grad_clip no_sync fused accumulate branch unfrozen recompute penalty"
    for options in {}, {"overlap": "thread", "bucket_mib": 0.0002}:
        fleet.init(is_collective=True, strategy=None, **options)
        for case in *cases.split(), "evaluate", "two_models":
            compare(case)
    compare("float64", 1e-13)
    compare("to_static")
    fleet.init(compression="fp16")
    compare("plain", 2e-3)


def check_replicas():
    fleet.init()
    paddle.seed(dist.rank())
    net = Net()
    net.state_dict = lambda: {"scale": net.scale * 2, "epoch": 1}
    net.register_buffer("offset", paddle.rand([2]))
    net.rare.weight.no_sync = True
    net.norm = paddle.nn.BatchNorm1D(2)
    model = fleet.distributed_model(net)
    assert net.offset.tolist() == dist.broadcast_object(net.offset.tolist())
    net.norm(paddle.rand([4, 2]))  # its statistics now differ, which is no fault
    model.scale_loss(loss_of(model, paddle.to_tensor(BATCHES[0]))).backward()
    model.apply_collective_grads()
    net.last.bias.set_value(paddle.rand([1]))
    with raises(NumericsError, match="last.bias"):
        loss_of(model, paddle.to_tensor(BATCHES[0])).backward()
    fleet.DataParallel(Net(), comm_buffer_size=5)
    strategy = fleet.DistributedStrategy()
    strategy.nccl_comm_num = 2
    fleet.init(strategy=strategy)


def check_mixed_precision():
    fleet.init(compression="fp16")
    net = nn.Linear(2, 1)
    model = fleet.distributed_model(net)
    optimizer = paddle.optimizer.SGD(parameters=net.parameters())
    scaler = paddle.amp.GradScaler()
    scaler.is_enable = lambda: True  # Paddle disables its scaler on CPUs
    assert fleet.distributed_scaler(scaler) is scaler
    (1e6 * model(paddle.ones([1, 2]))).backward()
    assert net.weight.grad.isinf().all()
    optimizer.clear_grad(set_to_zero=False)
    fleet.init()
    main = net.weight.main_grad = paddle.full([2, 1], 1.0 * dist.rank() * dist.size())
    net.bias.main_grad = None if dist.rank() else paddle.full([1], 1.0 * dist.size())
    fleet.fused_allreduce_gradients(net.parameters(), None)
    assert main.tolist() == [[sum(range(dist.size()))]] * 2 and net.bias.main_grad.item() == 1
    assert net.weight.grad is None


def check_booleans():
    for options in {}, {"op": dist.ReduceOp.MAX}, {"op": dist.ReduceOp.PROD}:
        for call in dist.all_reduce, dist.reduce:
            flags = paddle.to_tensor([True, dist.rank() == 1, False])
            call(flags, **options)
            expected = [1, options.get("op") != "product", 0]
            assert dist.broadcast_object(flags.numpy().view("u1").tolist()) == expected


def check_flags():
    strategy = fleet.DistributedStrategy()
    strategy.hybrid_configs = {"dp_degree": dist.size(), "mp_degree": 1}
    strategy.find_unused_parameters = True
    strategy.amp = False
    fleet.init(is_collective=True, strategy=strategy)
    optimizer = paddle.optimizer.SGD(parameters=Net().parameters())
    for name, value in ("sharding", True), ("hybrid_configs", {"mp_degree": 2}), ("typo", 1):
        strategy = fleet.DistributedStrategy()
        setattr(strategy, name, value)
        with raises(ConfigError, option=name):
            fleet.distributed_optimizer(optimizer, strategy)
        with raises(ConfigError, option=name):
            fleet.init(strategy=strategy)
        fleet.init()
    with raises(ConfigError, match="Paddle's own"):
        fleet.init(strategy=paddle.distributed.fleet.DistributedStrategy())
    fleet.init("local_sgd")
    with raises(ConfigError, match="allreduce"):
        fleet.distributed_model(Net())


def check_bad_models():
    fleet.init()
    with raises(MpidlError, match=r"weight|bias"):
        fleet.distributed_model(nn.Linear(2, 1 + dist.rank()))
    with raises(ConfigError, match="SyncBatchNorm"):
        fleet.distributed_model(nn.SyncBatchNorm(2))
    model = fleet.distributed_model(nn.Embedding(4, 2, sparse=True))
    with raises(ConfigError, match="dense"):
        model(paddle.to_tensor([1])).sum().backward()
    x = paddle.to_tensor(BATCHES[0])
    model = fleet.distributed_model(Net("unfrozen" if dist.rank() else "plain"))
    with raises(ConfigError, match="trainable"):
        loss_of(model, x).backward()
    model = Net()
    optimizer = paddle.optimizer.SGD(parameters=[{"params": model.parameters()}])
    fleet.distributed_optimizer(optimizer)
    model.last.bias.set_value(paddle.full([1], float(dist.rank())))
    with raises(NumericsError, match="distributed_model"):
        loss_of(model, x).backward()
    paddle.enable_static()
    with raises(ConfigError, match="static"):
        fleet.distributed_optimizer(optimizer)


def check_collectives():
    for name, signature in calls._SIGNATURES.items():
        expected = [*inspect.signature(getattr(paddle.distributed, name)).parameters]
        assert [*signature.parameters] == (expected[:2] if name == "new_group" else expected)
    everyone = list(range(dist.size()))
    for members, shape in (everyone, ()), (everyone, (2, 3)), (everyone[1:], (4,)):
        check_paddle_calls(paddle.to_tensor, members, shape)
    for name, reduce in REDUCTIONS.items():
        x = paddle.to_tensor([dist.rank() + 2.0], stop_gradient=False) * 1
        dist.all_reduce(x, getattr(paddle.distributed.ReduceOp, name))
        assert x.item() == reduce(np.add(everyone, 2))
    for dtype in ("bfloat16", "float16", "int64"):
        dist.all_gather(parts := [], paddle.to_tensor([[1, 2], [dist.rank(), 3]], dtype).T)
        assert [part.astype("int32").tolist() for part in parts] == [
            [[1, r], [2, 3]] for r in everyone
        ]
    dist.scatter(x, None if dist.rank() else [paddle.full([1], r * 1.0) for r in everyone])
    assert x.item() == dist.rank()
    group = dist.new_group(everyone[1:])
    assert dist.all_reduce(x, group=group) is (x if dist.rank() else None)
    if dist.size() > 2 and group.is_member():
        with raises(CollectiveError, match="src="):
            dist.broadcast(x, 1, group=group)


if __name__ == "__main__":
    check_samplers()
    check_training()
    check_collectives()
    check_booleans()
    check_replicas()
    check_mixed_precision()
    check_flags()
    check_bad_models()
    assert not fleet.should_stop()
    assert fleet.should_stop(after=0 if dist.rank() == 1 else None)
