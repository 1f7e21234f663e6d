"""Sparse gradients of embedding tables, against plain PyTorch in one process."""

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from torch.nn.functional import mse_loss  # noqa: E402

from mpidl.backend import create_ops  # noqa: E402
from mpidl.collectives import Group  # noqa: E402
from mpidl.errors import ConfigError, MpidlError  # noqa: E402
from mpidl.nn import FlatParameters  # noqa: E402
from mpidl.nn.rows import SparseTables, TableRows  # noqa: E402
from mpidl.nn.specs import ParameterSpec  # noqa: E402
from mpidl.sync.asynchronous.node_rows import ChangedRows  # noqa: E402
from mpidl.sync.asynchronous.progress import ProgressEngine  # noqa: E402
from tests.ranks.optimization import tables  # noqa: E402
from tests.ranks.optimization.runs import SAMPLES, STEPS, Job, assert_close, batches  # noqa: E402
from tests.support.raising import raises  # noqa: E402

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.filterwarnings("ignore:Sparse invariant"),
    pytest.mark.environments("host", "cuda", "rocm"),
    pytest.mark.slow,
]
IDS = torch.from_numpy(np.random.default_rng(0).integers(0, 13, (SAMPLES, 3)))
EVEN = IDS[:24]  # all batches are full, as the mean of a server's round assumes
OPTIONS = {
    "sgd": {"lr": 0.05, "momentum": 0},
    "adagrad": {"lr": 0.05, "eps": 1e-3, "lr_decay": 0.1, "initial_accumulator_value": 0.01},
    "sparse_adam": {"lr": 0.01, "eps": 1e-3},
}


def make_job(context, folder, rule, use="", *, ids=IDS, kind=tables.Tables, **sections):
    if rule:
        optim = {"name": rule, "schedule": "constant"} | OPTIONS[rule]
        sections["optim"] = optim | sections.get("optim", {})
    sections["model"] = {"use": use} | sections.get("model", {})
    return Job(context, folder, kind, inputs=ids, **sections)


def train_reference(rule, use="", *, ids=IDS, clip_norm=0, **changes):
    net = tables.Tables(use)
    options = OPTIONS[rule] | changes
    if rule == "sparse_adam":
        sparse, dense = net.split()
        optimizers = [torch.optim.SparseAdam(sparse, **options), torch.optim.Adam(dense, **options)]
    else:
        kind = torch.optim.SGD if rule == "sgd" else torch.optim.Adagrad
        optimizers = [kind(net.parameters(), **options)]
    for _, x, y in batches(ids):
        net.zero_grad()
        mse_loss(net(x), y).backward()
        used = [p for p in net.parameters() if p.grad is not None]
        norm = torch.cat([p.grad.to_dense().ravel() for p in used]).norm().item()
        for p in used:
            p.grad = (p.grad.to_dense() if changes else p.grad) * min((clip_norm or norm) / norm, 1)
        for optimizer in optimizers:
            optimizer.step()
    if use == "tied":
        del net.decoder
    return net


def sparse_names(job):
    """Return the tables of a run, after checking that they never got a dense gradient."""
    parameters = job.trainer.parts.model.parameters
    assert not any(parameters.gradient(name).any() for name in parameters.tables.slots)
    return {name.split(".")[1] for name in parameters.tables.slots} - {"unused"}


@pytest.mark.ci("sparse_adam")
@pytest.mark.ranks(1, 3)
@pytest.mark.parametrize("rule", OPTIONS)
def test_all_reduce_equals_pytorch(context, shared_path, rule):
    job = make_job(context, shared_path, rule, optim={"clip_norm": 1.0})
    assert_close(job.weights(job.train()), train_reference(rule, clip_norm=1.0), 1e-6)
    assert sparse_names(job) == {"words", "bags"}


@pytest.mark.ranks(2, 4)
@pytest.mark.parametrize("overlap", ["off", "thread"])
@pytest.mark.parametrize("rule", OPTIONS)
def test_bits_depend_on_neither_ranks_nor_resumes(context, shared_path, rule, overlap):
    sync = {"overlap": overlap, "bucket_mib": 1e-4}
    job = make_job(context, shared_path, rule, sync=sync, optim={"clip_norm": 1.0})
    job.check_resume(job.train())


@pytest.mark.parametrize(
    ("rule", "use"),
    [
        ("sparse_adam", "tied"),
        ("sparse_adam", "direct"),
        ("sparse_adam", "reentrant"),
        ("adagrad", "sometimes"),
        ("sgd", "detached"),
    ],
)
@pytest.mark.parametrize("strategy", ["allreduce", "parameter_server"])
def test_other_uses_of_a_table(context, shared_path, strategy, rule, use):
    job = make_job(context, shared_path, rule, use, ids=EVEN, sync={"strategy": strategy})
    assert_close(job.weights(job.train()), train_reference(rule, use, ids=EVEN), 1e-6)
    assert ("words" in sparse_names(job)) == (use != "tied")


def test_max_norm(context, shared_path):
    job = make_job(context, shared_path, "sgd", "max_norm")
    assert_close(job.weights(job.train()), train_reference("sgd", "max_norm"), 1e-6)


@pytest.mark.parametrize("use", ["SparseAdam", "Adagrad", "AdamW"])
def test_optimizers_of_the_module(context, shared_path, use):
    net = tables.Configured(use)
    net.words.sparse = net.bags.sparse = use != "AdamW"
    optimizers = net.configure_optimizers()
    for _, x, y in batches(IDS):
        for optimizer in optimizers:
            net.zero_grad()
            mse_loss(net(x), y).backward()
            optimizer.step()
    job = make_job(context, shared_path, "", use, kind=tables.Configured)
    job.train(steps=5)
    assert_close(job.weights(job.train(resume=True)), net, 1e-6)
    assert sparse_names(job) == {"words", "bags"}


@pytest.mark.parametrize(
    ("rule", "optim", "sync", "cause"),
    [
        ("sgd", {"momentum": 0.5}, {}, "optim.momentum"),
        ("adagrad", {"weight_decay": 0.1}, {}, "optim.weight_decay"),
        ("adagrad", {}, {"strategy": "zero"}, "sync.strategy"),
    ],
)
def test_dense_settings_are_reported(context, shared_path, rule, optim, sync, cause):
    job = make_job(context, shared_path, rule, optim=optim, sync=sync)
    assert_close(job.weights(job.train()), train_reference(rule, **optim))
    assert not sparse_names(job)
    assert sum(cause in note for note in job.notes) == 1


def test_a_group_keeps_its_tables_sparse(context, shared_path):
    optim = {"momentum": 0.5, "groups": [{"params": "bags", "momentum": 0, "lr": 0.2}]}
    dense = make_job(context, shared_path, "sgd", optim=optim, sync={"strategy": "zero"})
    job = make_job(context, shared_path, "sgd", optim=optim)
    torch.testing.assert_close(job.weights(job.train()), dense.weights(dense.train("dense")))
    assert sparse_names(job) == {"bags"}


@pytest.mark.core("sparse_adam")
@pytest.mark.ci
@pytest.mark.parametrize("rule", ["sparse_adam", ""])
def test_sparse_adam_rejects_dense_gradients(context, shared_path, rule):
    kind = tables.Tables if rule else tables.Configured
    job = make_job(context, shared_path, rule, "SparseAdam", kind=kind, sync={"masked": True})
    with raises(ConfigError, match="sparse gradients"):
        job.train()


@pytest.mark.core("13")
@pytest.mark.ci
@pytest.mark.parametrize("bad", [13, -1])
def test_id_outside_the_table_fails_on_all_ranks(context, shared_path, bad):
    ids = IDS.clone()
    ids[7, 1] = bad
    with raises(MpidlError, match=f"id {bad} "):
        make_job(context, shared_path, "sgd", ids=ids).train()


@pytest.mark.ranks(1)
@pytest.mark.parametrize(("rule", "sparse"), [("sgd", True), ("sparse_adam", False)])
def test_hogwild_on_one_rank_equals_pytorch(context, shared_path, rule, sparse):
    sync = {"strategy": "hogwild", "sparse": sparse}
    job = make_job(context, shared_path, rule, ids=EVEN, sync=sync)
    assert_close(job.weights(job.train()), train_reference(rule, ids=EVEN), 1e-6)
    assert sparse_names(job) == {"words", "bags"}


@pytest.mark.ci("sparse_adam-Tables")
@pytest.mark.ranks(3)
@pytest.mark.parametrize(
    ("rule", "kind"), [("sparse_adam", tables.Tables), ("adagrad", tables.Stepping)]
)
def test_servers_equal_pytorch_and_resume_in_other_layouts(context, shared_path, rule, kind):
    for epoch, servers in enumerate([1, 2, 1]):
        sync = {"strategy": "parameter_server", "staleness": 0, "servers": servers}
        job = make_job(context, shared_path, rule, ids=EVEN, kind=kind, sync=sync)
        last = job.train(steps=(epoch + 1) * (STEPS - 1), resume=epoch > 0)
    assert_close(job.weights(last), train_reference(rule, ids=EVEN), 1e-6)
    assert sparse_names(job) == {"words", "bags"}
    has_state = any(array.size for array in job.trainer.parts.step.optimizer.state.values())
    assert has_state == (context.rank == 2)


@pytest.mark.parametrize(
    "sync",
    [{}, {"strategy": "parameter_server"}, {"strategy": "parameter_server", "overlap": True}],
)
def test_traffic_does_not_depend_on_the_table(context, shared_path, sync):
    sent = []
    for rows in (13, 13_000):
        job = make_job(context, shared_path, "adagrad", model={"rows": rows}, sync=sync)
        job.train(str(rows), steps=STEPS)
        sent.append(job.trainer.parts.strategy.report_sent())
    assert sent[0] == sent[1] > 0


@pytest.mark.core
@pytest.mark.ranks(3)
@pytest.mark.parametrize("is_adaptive", [False, True])
def test_nodes_average_only_changed_rows(context, is_adaptive):
    specs = [ParameterSpec(name, (9, 2)) for name in "ab"]
    parameters = FlatParameters(specs, create_ops("numpy"))
    parameters.tables = SparseTables(parameters.slots, parameters.length)
    group = Group(context.comm)
    engine = ProgressEngine(context, group)
    changed = ChangedRows(parameters, context.alone().comm)
    ids = np.array([[], [0, 4], [4, 8]][context.rank], np.int64)
    parameters.tables.gradients = {"b": TableRows(ids, np.ones((ids.size, 2), "f4"))}
    changed.mark()
    for averaged in ([0, 4, 8], []):
        parameters.values[:] = context.rank
        expected = parameters.values.copy()
        parameters.tables.view("b", expected)[averaged] = (
            [[1], [1.5], [2]] if averaged and is_adaptive else 1
        )
        engine.run(changed.average(group, is_adaptive=is_adaptive), "rows")
        np.testing.assert_allclose(parameters.values, expected, 1e-6)
