"""A loop with `State` ends with the same weights, whichever step it is restarted at."""

import random

import numpy as np
import pytest

from mpidl.errors import CheckpointError

torch = pytest.importorskip("torch")

from mpidl.torch import State  # noqa: E402


def run_loop(folder, set_to_none, stop=None):
    torch.manual_seed(0)
    layers = torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4), torch.nn.Dropout(0.2)
    model = torch.nn.Sequential(*layers)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2)
    state = State(folder, model=model, optimizer=optimizer, scheduler=scheduler, index=0)
    state.restore()
    while state.index < 8:
        model(torch.randn(5, 3)).exp().mean().backward()
        state.index += 1
        if state.index % 2 == 0:
            optimizer.step()
            optimizer.zero_grad(set_to_none=set_to_none)
            scheduler.step()
        if state.index == stop:
            state.commit()
            break
    return model.state_dict()


@pytest.mark.parametrize("set_to_none", [True, False])
def test_accumulated_gradients_survive_restarts(tmp_path, set_to_none):
    expected = run_loop(tmp_path / "whole", set_to_none)
    for stop in (3, 4, None):
        actual = run_loop(tmp_path / "parts", set_to_none, stop)
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


@pytest.mark.parametrize("base", [np.random.Generator, np.random.RandomState, random.Random])
def test_a_generator_subclass_is_restored_in_place(tmp_path, base, capsys):
    class Counting(base):
        draws = 0

        def draw(self):
            self.draws += 1
            return self.draws + self.random()

    first, second = (Counting(n if base is random.Random else np.random.PCG64(n)) for n in (1, 2))
    state = State(tmp_path / "a", rng=first)
    first.draw()
    state.commit()
    restarted = State(tmp_path / "a", rng=second)
    assert restarted.restore() and restarted.rng is second
    assert second.draw() == first.draw()
    assert "warning" not in capsys.readouterr().err
    with pytest.raises(CheckpointError) as caught:
        State(tmp_path / "b", nested=[first]).commit()
    assert "separate argument" in caught.value.remedy


@pytest.mark.parametrize("commits", [False, True])
def test_a_loop_that_was_left_stays_finished_until_its_range_changes(commits, tmp_path):
    def run(epochs):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        state = State(tmp_path, model=model, optimizer=optimizer, ignore=["trained"])
        trained = []
        for epoch in state.loop(range(epochs)):
            optimizer.step()
            trained.append(epoch)
            if epoch == 2:
                break
        if commits:
            state.commit()
        return trained

    assert [run(epochs) for epochs in (6, 6, 6, 5, 5)] == [[0, 1, 2], [], [], [3, 4], []]
