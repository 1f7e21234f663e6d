"""Saving and resuming a model with Adam: `State`, beside `torch.save` and `torch.load`.

    mpirun -n 2 python scripts/bench/defaults/state.py

The times of mpidl include creating the `State`, which examines the model.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

import torch
from pairs import clear_output, compare, in_temporary_folder, job, measure, print_head

from mpidl.base.files import sync
from mpidl.torch import State

FILE = Path("out/checkpoint.pt")
MODELS = {"8 parameters, 200 MB": (4, 2048), "1,200 parameters, 30 MB": (600, 64)}


def use_pytorch(model: torch.nn.Module, adam: torch.optim.Adam, *, resumes: bool) -> None:
    if resumes:
        saved = torch.load(FILE)
        model.load_state_dict(saved["model"])
        adam.load_state_dict(saved["adam"])
    elif job.is_root:
        torch.save({"model": model.state_dict(), "adam": adam.state_dict()}, FILE)
        sync(FILE)


def use_state(model: torch.nn.Module, adam: torch.optim.Adam, *, resumes: bool) -> None:
    items = list(State("out/run", model=model, adam=adam).loop(range(1)))
    assert len(items) != resumes


def time_both(use: Callable[..., None], layers: int, width: int) -> list[float]:
    clear_output()
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(layers)))
    adam = torch.optim.Adam(model.parameters())
    for parameter in model.parameters():
        parameter.grad = torch.rand_like(parameter)
    adam.step()
    return [measure(partial(use, model, adam, resumes=resumes)) for resumes in (False, True)]


def main() -> None:
    print_head("state", "work")
    for use in (use_pytorch, use_state):
        time_both(use, 1, 2)  # imports
    for name, sizes in MODELS.items():
        contenders = (partial(time_both, use, *sizes) for use in (use_pytorch, use_state))
        compare([f"{name} | save", " | resume"], *contenders)


if __name__ == "__main__":
    with in_temporary_folder():
        main()
