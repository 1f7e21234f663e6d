"""`State.loop` restores the variables that it changes, or stops if it cannot save them."""

import gc
import itertools
import subprocess
import sys
from argparse import Namespace
from types import SimpleNamespace

import numpy as np
import pytest

from mpidl.errors import CheckpointError, ConfigError

torch = pytest.importorskip("torch")

from mpidl.torch import State  # noqa: E402
from mpidl.torch.resume import writer  # noqa: E402
from tests.support.pytorch.restarts import Killed  # noqa: E402


def compare_scripts(folder, seeds):
    command = [
        sys.executable,
        "-m",
        "tests.support.pytorch.ordinary_loops",
        folder,
        *map(str, seeds),
    ]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.stdout.splitlines() == [f"{seed} equal" for seed in seeds], done.stderr


@pytest.mark.ci
def test_a_few_killed_scripts_end_like_uninterrupted_ones(tmp_path):
    compare_scripts(tmp_path, range(2))


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_a_hundred_killed_scripts_end_like_uninterrupted_ones(tmp_path):
    compare_scripts(tmp_path, range(100))


def test_edited_constants_and_new_names_keep_their_values(tmp_path):
    def run(epochs, factor):
        args, config = Namespace(factor=factor, total=0), {"factor": factor, "sums": [], "old": 1}
        later, alias = 100, config["sums"]
        for epoch in State(tmp_path).loop(range(epochs)):
            args.total += factor * args.factor * config["factor"]
            config["sums"].append(args.total)
            config.pop("old", None)
            later += epoch > 1
        return alias, later, list(config)

    run(2, 1)
    assert run(3, 2) == ([1, 2, 10], 101, ["factor", "sums"])


def test_an_exception_commits_nothing(tmp_path):
    def run(fails):
        seen = []
        for item in State(tmp_path).loop(range(4), every_steps=1):
            seen.append(item)
            if item == 2 and fails:
                seen.append("half")
                raise Killed
        return seen

    with pytest.raises(Killed):
        run(True)
    assert run(False) == [0, 1, 2, 3]


def advance_iterator(state, model):
    counter = itertools.count()
    for _ in state.loop(range(3)):
        next(counter)


def cycle_loader(state, model):
    batches = (batch for _ in range(9) for batch in torch.utils.data.DataLoader(range(4)))
    for _ in state.loop(range(3)):
        next(batches)


def replace_function(state, model):
    schedule = abs
    for _ in state.loop(range(3)):
        schedule = lambda step: step  # noqa: E731
    return schedule


def spawn_seeds(state, model):
    seeds = np.random.SeedSequence(0)
    for _ in state.loop(range(3)):
        seeds.spawn(1)


def add_hook(state, model):
    for _ in state.loop(range(3)):
        model.weight.register_hook(lambda gradient: 2 * gradient)


def advance_attribute(state, model):
    for _ in state.loop(range(3)):
        next(model.counter)


@pytest.mark.parametrize(
    ("script", "name"),
    [
        (advance_iterator, "counter"),
        (cycle_loader, "batches"),
        (replace_function, "schedule"),
        (spawn_seeds, "seeds"),
        (add_hook, "model.weight"),
        (advance_attribute, "model.counter"),
    ],
)
def test_unsavable_state_stops_before_the_first_commit(tmp_path, script, name):
    model = torch.nn.Linear(1, 1)
    model.counter = itertools.count()
    with pytest.raises(CheckpointError) as caught:
        script(State(tmp_path / "a", model=model), model)
    assert f'ignore=["{name}"]' in caught.value.remedy and not list(tmp_path.rglob("*.h5"))
    script(State(tmp_path / "b", model=model, ignore=[name]), model)
    assert list(tmp_path.rglob("*.h5"))


def test_files_random_streams_and_batches_do_not_stop_a_loop(tmp_path):
    def draw():
        while True:
            yield torch.rand(1)

    def run(epochs, folder):
        torch.manual_seed(0)
        stream, total, batch, file = draw(), 0, None, None
        for _ in State(tmp_path / folder).loop(range(epochs)):
            batch = SimpleNamespace(x=next(stream), owner=object())
            with (tmp_path / "log").open("a") as file:
                total += float(batch.x)
                print(total, file=file)
        return total

    run(2, "parts")
    assert run(4, "parts") == run(4, "whole")


def test_random_persistent_workers_are_rejected_before_the_first_item(tmp_path):
    loader = torch.utils.data.DataLoader(
        range(4), num_workers=1, persistent_workers=True, collate_fn=lambda batch: torch.rand(1)
    )
    with pytest.raises(ConfigError, match="persistent"):
        next(State(tmp_path).loop(range(len(loader))))
    assert next(State(tmp_path, ignore=["loader"]).loop(range(2))) == 0


def test_an_epoch_in_another_function_keeps_its_sums(tmp_path):
    def train_epoch(batches, kill_at):
        meter, count = SimpleNamespace(total=0), 0
        for batch in batches:
            if batch == kill_at:
                raise Killed
            meter.total += batch
            count += 1
        return meter.total, count

    def run(kill_at):
        state, sums, offset = State(tmp_path), [], 0
        for _ in state.loop(range(3), every_steps=1):
            offset += 4
            sums.append(train_epoch(state.iterate(range(offset, offset + 4)), kill_at))
        return sums

    with pytest.raises(Killed):
        run(10)
    gc.collect()  # releases the folder's lock
    assert run(None) == [(22, 4), (38, 4), (54, 4)]


def test_manual_commits_save_added_attributes_and_generators(tmp_path):
    def run(folder, steps):
        rng, state = torch.Generator().manual_seed(0), State(tmp_path / folder)
        state.total = 0.0
        state.restore()
        for _ in range(steps):
            state.total += float(torch.rand(1, generator=rng))
            state.commit()
        return state.total

    run("parts", 2)
    assert run("parts", 2) == run("whole", 4)


def test_a_restart_that_overwrites_its_weights_does_not_save(tmp_path, monkeypatch):
    def run(epochs, resets):
        torch.manual_seed(0)
        model = torch.nn.Linear(1, 1)
        initial = {name: tensor.clone() for name, tensor in model.state_dict().items()}
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        items = State(tmp_path, model=model, optimizer=optimizer, keep=0).loop(range(epochs))
        if resets:
            model.load_state_dict(initial)
        for _ in items:
            model(torch.ones(1)).backward()
            optimizer.step()

    run(2, False)
    with pytest.raises(CheckpointError, match="NOT restored"):
        run(4, True)
    assert len(list(tmp_path.glob("*.h5"))) == 1
    gc.collect()
    monkeypatch.setenv("MPIDL_ACCEPT_RESTART", "1")
    run(4, True)
    assert len(list(tmp_path.glob("*.h5"))) == 2


def test_a_checkpoint_without_progress_is_not_trained_again(tmp_path):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    state = State(tmp_path, model=model)
    optimizer.step()
    state.commit()
    del state
    with pytest.raises(CheckpointError, match="without state"):
        State(tmp_path, model=model).loop(range(5))
    assert list(State(tmp_path, model=model).loop(range(3, 5))) == [3, 4]


def test_a_failed_commit_after_break_fails_the_process(tmp_path, monkeypatch):
    errors = set()
    monkeypatch.setattr(writer, "_unraised", errors)
    state = State(tmp_path, value=0)
    for _ in state.loop(range(2)):
        state.value = object()
        break
    assert len(errors) == 1


def test_break_commits_through_a_progress_bar_in_a_variable(tmp_path):
    tqdm = pytest.importorskip("tqdm").tqdm
    bar = tqdm(State(tmp_path).loop(range(5)))
    for item in bar:
        if item == 1:
            break
    assert len(list(tmp_path.glob("*.h5"))) == 1
    assert not list(State(tmp_path).loop(range(5)))
