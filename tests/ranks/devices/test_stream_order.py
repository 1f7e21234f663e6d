"""The race checker reports each missing wait, in common patterns and in mpidl's own code."""

import pytest

from tests.gpu import mock_torch

torch = pytest.importorskip("torch")

from mpidl.base.accelerator.streams import TensorEvent  # noqa: E402
from mpidl.comm.transport import SideStream  # noqa: E402
from mpidl.sync.synchronous.zero import on_demand  # noqa: E402
from tests.ranks.large.runs import STAGE_3  # noqa: E402
from tests.support.devices.runs import model, train  # noqa: E402

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.skipif(mock_torch.mode not in ("cuda", "rocm"), reason="needs the emulated device"),
    pytest.mark.environments("host", "cuda", "rocm"),
    pytest.mark.ci,
]


def read_on(side, x, *, waits=True):
    if waits:
        side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        return x + 1


def read_after_write(x, side, is_safe):
    read_on(side, x, waits=is_safe)


def write_after_read(x, side, is_safe):
    read_on(side, x[:4])
    x[4 if is_safe else 3 :].zero_()


def reuse(x, side, is_safe):
    y = x + 1
    read_on(side, y)
    if is_safe:
        y.record_stream(side)
    del y
    x.neg()


def read_pinned(x, side, is_safe):
    host = x.to("cpu", non_blocking=True)
    if is_safe:
        torch.cuda.current_stream().record_event().synchronize()
    host.numpy().sum()


def refill_pinned(x, side, is_safe):
    host = torch.ones(8).pin_memory()
    x.copy_(host, non_blocking=not is_safe)
    host.zero_()


def backward_on_side(x, side, is_safe):
    loss = read_on(side, x.requires_grad_())
    with torch.cuda.stream(side):
        loss.sum().backward()
    if is_safe:
        torch.cuda.current_stream().wait_stream(side)
    x.grad.neg()


def take_races():
    torch.cuda.synchronize()
    return mock_torch.order.take_races()


@pytest.mark.ci(on="rocm")
@pytest.mark.parametrize("is_safe", [True, False])
@pytest.mark.parametrize(
    "pattern",
    [read_after_write, write_after_read, reuse, read_pinned, refill_pinned, backward_on_side],
)
def test_a_pattern_is_reported_only_without_its_wait(pattern, is_safe):
    x = torch.ones(8, device="cuda")
    pattern(x, torch.cuda.Stream(), is_safe)
    assert bool(take_races()) != is_safe


def run_at_once(side, work):
    with side._stream:
        work()


REMOVED = {
    "join": (2, SideStream),
    "run": (2, SideStream),
    "follow": (3, on_demand),
    "record_stream": (1, torch.Tensor),
    "synchronize": (1, TensorEvent),
}


@pytest.mark.parametrize("name", REMOVED)
def test_a_wait_that_is_removed_from_mpidl_is_missed(context, shared_path, monkeypatch, name):
    stage, owner = REMOVED[name]
    monkeypatch.setattr(owner, name, run_at_once if name == "run" else lambda *_: None)
    sections = model("Plain") | {"sync": STAGE_3 | {"stage": stage}, "train": {"global_batch": 4}}
    train(context, shared_path, "torch", sections, steps=5)  # the first steps have other waits
    assert take_races()
