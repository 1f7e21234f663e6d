"""`State` applies an edited optimizer value, or stops if a schedule would override it."""

import gc

import numpy as np
import pytest

from mpidl.errors import ConfigError

torch = pytest.importorskip("torch")


@pytest.mark.parametrize("has_schedule", [False, True])
def test_an_edit_is_applied_or_rejected(tmp_path, monkeypatch, has_schedule):
    from mpidl.torch import State

    def run_job(lr=0.5, betas=(0.9, 0.99), applies=False):
        model = torch.nn.Linear(2, 1)
        parts = {"optimizer": torch.optim.Adam(model.parameters(), lr, betas)}
        if has_schedule:
            parts["schedule"] = torch.optim.lr_scheduler.ExponentialLR(parts["optimizer"], 0.9)
        state = State(tmp_path, model=model, **parts)
        state.restore()
        if applies:
            parts["optimizer"].param_groups[0]["lr"] = lr
        for part in 2 * [*parts.values()]:
            part.step()
        state.commit()
        return parts["optimizer"].param_groups[0]

    run_job()
    assert run_job(betas=(0.5, 0.99))["betas"] == (0.5, 0.99)
    if not has_schedule:
        assert [run_job(lr=lr)["lr"] for lr in (0.125, 0.125, 0.5)] == [0.125, 0.125, 0.5]
        return
    with pytest.raises(ConfigError, match=r"0\.125"):
        run_job(lr=0.125)
    gc.collect()  # releases the folder's lock
    assert run_job(lr=0.125, applies=True)["lr"] == pytest.approx(0.125 * 0.9**2)
    monkeypatch.setenv("MPIDL_ACCEPT_RESTART", "1")
    assert run_job(lr=0.25)["lr"] == pytest.approx(0.125 * 0.9**4)


@pytest.mark.parametrize("number", [float, np.float64])
def test_an_edit_of_an_optimizer_in_a_variable_is_applied(tmp_path, number):
    from mpidl.torch import State

    def run_job(lr, epochs):
        weight = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(weight.weight)
        optimizer = torch.optim.SGD(weight.parameters(), number(lr), momentum=1e-12)
        for _ in State(tmp_path, model=weight).loop(range(epochs)):
            weight.weight.grad = -torch.ones(1, 1)
            optimizer.step()
        return weight.weight.item()

    for lr, epochs, expected in (1, 2, 2), (0.25, 3, 2.25), (0.25, 4, 2.5):
        assert run_job(lr, epochs) == expected
        gc.collect()
