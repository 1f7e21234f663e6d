"""What a step of `mpidl train` costs on the emulated GPU, compared with PyTorch's DDP."""

from contextlib import closing
from pathlib import Path

import pytest

from tests.gpu import mock_torch

torch = pytest.importorskip("torch")

from mpidl.comm import objects  # noqa: E402
from mpidl.config import build_config  # noqa: E402
from mpidl.train.trainer import Trainer  # noqa: E402
from tests.ranks.devices import resnet  # noqa: E402
from tests.support.devices.meter import Meter  # noqa: E402
from tests.support.pytorch.process_group import world  # noqa: E402, F401

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.skipif(not mock_torch.mode, reason="needs the emulated device"),
    pytest.mark.usefixtures("world"),
    pytest.mark.environments("host", "cuda", "rocm"),
]
FILE = resnet.__file__
CASES = {
    "module": ("Module", {"optim": {"name": "adamw"}}),
    "loss": ("Module", {"loss": {"name": f"{FILE}:masked_loss"}}),
    "step": ("Step", {"optim": {"name": "adamw"}}),
    "lightning": ("lightning", {}),
}


@pytest.fixture(scope="module")
def ddp():
    """Return the cost of a step of DDP with a fused optimizer."""
    model = torch.nn.parallel.DistributedDataParallel(resnet.Module().cuda())
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    x, y = torch.randn(2, 3, 2, 2), torch.tensor([0, 1])
    for _ in range(3):
        with mock_torch.counting() as cost:
            optimizer.zero_grad()
            with torch.autocast("cuda", torch.bfloat16):
                scores = model(x.cuda(non_blocking=True))
                loss = torch.nn.functional.cross_entropy(scores, y.cuda(non_blocking=True))
            loss.backward()
            optimizer.step()
    return cost


def count_on_host(monkeypatch, owner, name):
    function = getattr(owner, name)

    def counted(*args, **options):
        mock_torch.collectives[f"host {name}"] += 1
        return function(*args, **options)

    monkeypatch.setattr(owner, name, counted)


@pytest.mark.ci
@pytest.mark.slow("lightning", on="cuda")
@pytest.mark.ci("module", on="rocm")
@pytest.mark.slow("loss", "step", on="rocm")
@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=[pytest.mark.peer] * ("lightning" in case)) for case in CASES]
)
def test_a_step_waits_once_and_costs_no_more_than_ddp(context, tmp_path, monkeypatch, ddp, case):
    name, sections = CASES[case]
    if name == "lightning":
        pytest.importorskip("lightning")
    output = str(context.bcast_object(tmp_path, Path))
    tree = sections | {
        "data": {"train": f"{FILE}:Images", "workers": 0},
        "model": {"name": f"{FILE}:{name}", "synchronized": False},
        "train": {"epochs": 1, "global_batch": 4, "precision": "bfloat16", "output": output},
    }
    meter = Meter()
    with closing(Trainer(build_config(tree, "test"), context, observers=[meter])) as trainer:
        trainer.prepare()
        for function in "smallest", "largest", "allgather", "bcast":
            count_on_host(monkeypatch, objects, function)
        trainer.run()
    audited, *steady = meter.costs[4:7]  # the first steps verify the module and the replicas
    print(f"\n{case}: {steady[-1]}\nDDP: {ddp}")
    assert all(meter.is_late[:-1])
    assert [cost.waits.total() for cost in (audited, *steady)] == [1, 1, 1], steady[-1].waits
    for cost in steady:
        assert cost.operators <= 1.1 * ddp.operators
        # With a custom dataset, the hosts also agree that each has read its batch.
        assert cost.collectives.pop("host smallest") == 1
        cost.collectives["host arrays"] -= 1  # the meter has counted that call too
        assert cost.collectives.total() <= ddp.collectives.total() + 2, cost.collectives
