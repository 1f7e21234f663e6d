"""A loop with `State` ends with the same weights, whichever step it is restarted at."""

import pytest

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
