"""A loop of `use_all_ranks` that ends within an epoch never succeeds with different models."""

from importlib.util import find_spec

import pytest

from tests.jobs.helpers import finish, start

pytestmark = pytest.mark.skipif(not find_spec("torch"), reason="torch is not installed")
HEAD = """
import itertools, torch, mpidl.torch as hvd
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.001)
loader = torch.utils.data.DataLoader(torch.arange(28.0)[:, None], 4)
loader = hvd.use_all_ranks(model, optimizer, loader)
def step(x, splits=False):
    if splits: model.bias.data.copy_(x[0])
    model(x).mean().backward()
    optimizer.step()
"""
# The program, and whether it must fail
ENDINGS = {
    "break": ("for n, x in enumerate(loader):\n step(x, n == 4)\n if n == 5: break", True),
    "open": ("batches = iter(loader)\nfor n in range(6): step(next(batches), n == 4)", True),
    "export": ("for x in itertools.islice(loader, 5): step(x)\nif hvd.rank(): model.half()", False),
    "finalize": (
        "for x in itertools.islice(loader, 5): step(x)\nfrom mpi4py import MPI\nMPI.Finalize()",
        False,
    ),
    "exit": ("for n, x in enumerate(loader):\n step(x)\n if n == 4: raise SystemExit", False),
    "join": ("for x in itertools.islice(loader, 4 + 9 * hvd.rank()): step(x)\nhvd.join()", False),
}


@pytest.mark.ci("break", "join")
@pytest.mark.slow
@pytest.mark.parametrize("ending", ENDINGS)
def test_the_models_are_compared_as_the_loop_has_left_them(ending, tmp_path):
    code, fails = ENDINGS[ending]
    (program := tmp_path / "program.py").write_text(HEAD + code)
    job = finish(start(2, "python", str(program)))
    assert (bool(job.status), "different models: bias" in job.err) == (fails, fails), job.err
