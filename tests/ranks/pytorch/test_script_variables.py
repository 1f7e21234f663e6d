"""The variables of `State.loop` on several ranks."""

import copy
import itertools

import pytest

from mpidl.errors import CheckpointError

torch = pytest.importorskip("torch")
import mpidl.torch as hvd  # noqa: E402
from tests.support.pytorch.loops import shared_folder, world  # noqa: E402, F401
from tests.support.pytorch.restarts import Killed  # noqa: E402
from tests.support.pytorch.state import parameters_of, seed  # noqa: E402

pytestmark = [pytest.mark.mpi, pytest.mark.ci]


class Trainer:
    def __init__(self):
        seed(0)
        self.model = torch.nn.Linear(3, 1)
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.1)
        loader = torch.utils.data.DataLoader(torch.randn(12, 3), 4, shuffle=True)
        self.loader = hvd.use_all_ranks(self.model, self.optimizer, loader, quiet=False)
        self.scaler = torch.amp.GradScaler("cpu", growth_interval=2)
        self.kept = None
        self.sums = []

    def fit(self, folder, kill_at):
        state = hvd.State(folder, model=self.model, optimizer=self.optimizer)
        for epoch in state.loop(range(5), every_steps=1):
            self.sums.append(0.0)
            batches = state.enumerate(self.loader)
            for index, x in batches:
                if (epoch, index) == kill_at:
                    raise Killed
                self.optimizer.zero_grad()
                loss = self.model(x).square().mean()
                self.scaler.scale(loss).backward()
                self.scaler.step(self.optimizer)
                self.scaler.update()
                self.sums[-1] += loss.item()
            if epoch == 0 and hvd.rank() == 0:
                self.kept = copy.deepcopy(self.model)
            if epoch == 2:
                break
        kept = self.kept and parameters_of(self.kept)
        return parameters_of(self.model), kept, self.sums, self.scaler.get_scale()


def test_each_rank_gets_back_the_attributes_of_its_trainer(shared_folder):
    expected = Trainer().fit(shared_folder / "whole", None)
    with pytest.raises(Killed):
        Trainer().fit(shared_folder / "parts", (1, 2))
    assert Trainer().fit(shared_folder / "parts", None) == expected
    assert Trainer().fit(shared_folder / "parts", (0, 0)) == expected


def test_all_ranks_stop_if_one_cannot_save(shared_folder):
    counter, items = itertools.count(), []
    with pytest.raises(CheckpointError, match="counter"):
        for item in hvd.State(shared_folder).loop(range(9)):
            items.append(next(counter) if hvd.rank() == hvd.size() - 1 else item)
    assert items == [0]
