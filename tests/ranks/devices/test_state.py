"""`State.loop` on a GPU: it restores the GPU's generator, and does not wait for the GPU."""

import pytest

from tests.gpu import mock_torch

torch = pytest.importorskip("torch")
import mpidl.torch as hvd  # noqa: E402
from mpidl.base.accelerator.gpus import current_gpu, generator_of  # noqa: E402
from tests.support.pytorch.loops import shared_folder, world  # noqa: E402, F401
from tests.support.pytorch.restarts import restart  # noqa: E402, F401

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.skipif(not mock_torch.mode, reason="needs the emulated device"),
    pytest.mark.environments("host", "cuda", "rocm"),
    pytest.mark.ci,
    pytest.mark.ci(on="rocm"),
]


def test_a_loop_does_not_wait_and_restores_the_gpus_generator(shared_folder):
    model, total = torch.nn.Linear(2, 1).cuda(), torch.zeros(()).cuda()
    optimizer, generator = torch.optim.SGD(model.parameters()), generator_of(current_gpu())
    state = hvd.State(shared_folder, model=model, optimizer=optimizer)
    steps = state.loop(range(4), variables=lambda: total)
    generator.manual_seed(11 + hvd.rank())
    with mock_torch.counting() as cost:
        for _ in zip(range(4), steps, strict=False):
            optimizer.step()
            total = total + 1
    assert not cost.waits and not list(steps)
    generator.manual_seed(0)
    total = None
    hvd.State(shared_folder, model=model, optimizer=optimizer).loop([], variables=lambda: total)
    assert generator.initial_seed() == 11 + hvd.rank()
    assert total.device == current_gpu() and total.item() == 4


@pytest.mark.default_device
def test_the_default_device_does_not_affect_collectives_and_saving(shared_folder):
    assert hvd.allreduce(torch.ones(2, device="cpu")).is_cpu
    module, x = torch.nn.Linear(4, 3), torch.randn(8, 4)
    assert x.is_cuda and hvd.save_model(shared_folder, module, x, torch.arange(8) % 3).name


def test_the_generators_of_all_gpus_are_restored(shared_folder):
    state = hvd.State(shared_folder, model=torch.nn.Linear(2, 1).cuda())
    torch.cuda.manual_seed_all(5)
    state.commit()
    torch.cuda.manual_seed_all(6)
    state.restore()
    assert {generator.initial_seed() for generator in torch.cuda.default_generators} == {5}


def test_only_the_first_step_after_a_restart_waits_for_verification(shared_folder, capfd):
    model = torch.nn.Linear(40, 2).cuda()
    optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
    model(torch.ones(40).cuda()).sum().backward()
    waiting = []
    for last in 4, 8:
        for step in hvd.State(shared_folder, model=model, optimizer=optimizer).loop(range(last)):
            with mock_torch.counting() as cost:
                optimizer.step()
            waiting += [step] * bool(cost.waits)
    assert waiting == [4]
    assert hvd.rank() or "rate match" in capfd.readouterr().err
