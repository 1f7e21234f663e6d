"""`State` names an edited optimizer value that its checkpoint overrides."""

import pytest

torch = pytest.importorskip("torch")


@pytest.mark.parametrize("has_schedule", [False, True])
def test_only_an_ignored_edit_is_named(tmp_path, capsys, has_schedule):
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
        return capsys.readouterr().err

    assert "overrides" not in run_job() + run_job()
    for _ in range(2):
        assert run_job(lr=0.125).count("0.125") == 1
    assert "betas" in run_job(betas=(0.5, 0.99))
    assert "overrides" not in run_job(lr=0.125, applies=True)
