"""`mpidl.torch.Shards` yields each sample once per epoch, and resumes within an epoch."""

import doctest
from itertools import islice

import numpy as np
import pytest

from mpidl.data import LaneSampler, Reader, ShardWriter
from mpidl.errors import CheckpointError, ConfigError
from tests.support.jobs.small_run import write

torch = pytest.importorskip("torch")
from torch.utils.data import DataLoader  # noqa: E402

from mpidl.torch import State, resumable, shard_position  # noqa: E402
from mpidl.torch.batches.order import order_checks  # noqa: E402
from mpidl.torch.resume import edits  # noqa: E402
from mpidl.torch.shards import Shards  # noqa: E402


def labels(batches):
    return [label.tolist() for (label,) in batches]


@pytest.mark.parametrize("module", [shard_position, edits])
def test_the_worked_examples_are_true(module):
    failed, attempted = doctest.testmod(module)
    assert attempted and not failed


def test_set_epoch_keeps_a_restored_position(tmp_path):
    write(tmp_path / "data", {"label": np.arange(24)})
    straight, resumed = (Shards(tmp_path / "data", 4, seed=1) for _ in range(2))
    straight.set_epoch(1)
    expected = labels(straight)
    assert sorted(np.ravel(expected)) == list(range(24))
    resumed.load_state_dict(straight.state_dict() | {"epoch": 1, "step": 2})
    resumed.set_epoch(1)
    assert labels(resumed) == expected[2:]
    resumed.set_epoch(1)
    assert labels(resumed) == expected


def test_a_state_of_an_earlier_release_keeps_its_order(tmp_path):
    write(tmp_path / "data", {"label": np.arange(24)})
    shards = Shards(tmp_path / "data", 4, seed=1)
    shards.load_state_dict({"epoch": 1, "step": 2})
    assert labels(shards)[0] == [2, 8, 14, 21]  # as in 0.4.0


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    folder = tmp_path_factory.mktemp("shards") / "data"
    write(folder, {"label": np.arange(61)})
    return folder


def flat(batches):
    return [sample for batch in batches for sample in batch]


@pytest.mark.parametrize("shuffle", [True, False])
def test_a_state_of_0_5_0_keeps_its_order(data, shuffle):
    shards = Shards(data, 4, seed=1, shuffle=shuffle, window_bytes=200)
    shards.load_state_dict({"epoch": 1, "step": 2, "blocks": 1})
    shards.load_state_dict(shards.state_dict())
    (window,) = LaneSampler(61, 4, seed=1, shuffle=shuffle, order="blocks").windows(1, 2)
    assert labels(shards) == [rows.tolist() for rows in window.rows]


@pytest.mark.core("0", "2", "3")
@pytest.mark.ci("1", "4", "5")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(150))
def test_ranks_divide_an_epoch_and_resume_on_other_counts(data, monkeypatch, seed):
    rng = np.random.default_rng(seed)
    batch = int(rng.choice([10, 12, 19, 29, 60, 61]))
    options = {
        "shuffle": seed % 2,
        "drop_last": seed % 5 == 4,
        "window_bytes": [None, 480, 1][seed % 3],
    }

    def run(size, state=None, steps=None):
        by_rank = []
        for rank in range(size):
            monkeypatch.setattr("mpidl.torch.shards._torch_ranks", lambda r=rank: (r, size))
            shards = Shards(data, batch, **options)
            shards.load_state_dict(state or shards.state_dict())
            by_rank.append(labels(islice(shards, steps)))
            assert state or all(by_rank[-1])
        return [flat(parts) for parts in zip(*by_rank, strict=True)], shards.state_dict()

    expected = run(1)[0]
    assert (
        len(set(flat(expected))) == len(flat(expected)) == 61 - options["drop_last"] * (61 % batch)
    )
    assert options["shuffle"] or flat(expected) == sorted(flat(expected))
    size = int(rng.integers(2, 6))
    whole = run(size)[0]
    assert flat(whole) == flat(expected)
    assert whole == expected or len(expected[-1]) < size
    before, state = run(size, steps=max(0, len(expected) - int(rng.integers(1, 4))))
    assert flat(before + run(int(rng.integers(1, 6)), state)[0]) == flat(expected)


def test_an_epoch_ends_without_exhausting_its_iterator(data):
    straight = Shards(data, 8)
    shards = Shards(data, 8)
    iterators = [iter(shards) for _ in range(3)]
    for iterator in iterators:
        assert labels(islice(iterator, len(shards))) == labels(straight)
    assert not list(iterators[0])
    assert labels(shards) == labels(straight)


@pytest.mark.core("480-False")
@pytest.mark.ci
@pytest.mark.parametrize("shuffle", [True, False])
@pytest.mark.parametrize("window_bytes", [None, 480])
def test_a_peek_within_a_loop_takes_no_batch_from_it(data, shuffle, window_bytes):
    straight = Shards(data, 8, shuffle=shuffle, window_bytes=window_bytes)
    shards = Shards(data, 8, shuffle=shuffle, window_bytes=window_bytes)
    for _ in range(2):
        assert labels(batch for batch in shards if next(iter(shards))) == labels(straight)


@pytest.mark.parametrize("shuffle", [True, False])
def test_a_look_takes_nothing_from_the_next_loop(data, shuffle):
    shards = Shards(data, 8, shuffle=shuffle)
    next(iter(shards))
    assert labels(shards) == labels(Shards(data, 8, shuffle=shuffle))
    looks = labels(next(iter(shards)) for _ in range(5))
    assert len(set(map(tuple, looks))) == (4 if shuffle else 1)
    assert sorted(flat(labels(shards))) == list(range(61))


def test_a_shuffled_epoch_continues_after_a_break(data):
    shards = Shards(data, 8)
    assert labels(islice(shards, 2)) + labels(shards) == labels(Shards(data, 8))


def test_each_rank_needs_a_sample(data, monkeypatch):
    monkeypatch.setattr("mpidl.torch.shards._torch_ranks", lambda: (0, 4))
    with pytest.raises(ConfigError, match="drop_last"):
        next(iter(Shards(data, 5)))
    assert len(labels(Shards(data, 5, drop_last=True))) == 12


@pytest.mark.parametrize("change", [{"global_batch": 4}, {"global_batch": 8, "seed": 1}])
def test_another_order_within_an_epoch_needs_consent(data, monkeypatch, capsys, change):
    monkeypatch.setattr(order_checks, "are_judged", False)
    saved = Shards(data, 8).state_dict() | {"step": 3}
    shards = Shards(data, **change)
    shards.load_state_dict(saved)  # a script that only evaluates the model does not stop
    with pytest.raises(CheckpointError, match="MPIDL_ACCEPT_RESTART"):
        next(iter(shards))
    shards.set_epoch(1)
    assert labels(shards)
    shards.load_state_dict(saved | {"step": 0})
    assert labels(shards)
    monkeypatch.setenv("MPIDL_ACCEPT_RESTART", "1")
    shards.load_state_dict(saved)
    assert sorted(flat(labels(shards))) == list(range(61))
    assert capsys.readouterr().err.count(list(change)[-1]) == 1


def test_state_does_not_save_over_a_checkpoint_whose_order_is_lost(data, tmp_path):
    def train(seed):
        model, shards = torch.nn.Linear(1, 1), Shards(data, 8, seed=seed)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        state = State(tmp_path, model=model, optimizer=optimizer, shards=shards)
        state.restore()
        for (label,) in islice(shards, 2):
            model(label.float()[:, None]).mean().backward()
            optimizer.step()
        state.commit()

    train(0)
    train(0)
    with pytest.raises(CheckpointError, match="MPIDL_ACCEPT_RESTART"):
        train(1)


def test_reads_stay_within_the_window(data, monkeypatch):
    sizes = []
    allocate = Reader.allocate
    monkeypatch.setattr(Reader, "allocate", lambda *args: sizes.append(args[1]) or allocate(*args))
    assert len(labels(Shards(data, 4, window_bytes=3 * 8 * 8))) == 16
    assert max(sizes) == 8


def test_workers_do_not_repeat_batches(data, monkeypatch):
    worker = type("Worker", (), {"num_workers": 1})
    monkeypatch.setattr("mpidl.torch.shards.get_worker_info", worker)
    with pytest.raises(ConfigError, match="workers"):
        list(Shards(data, 8))


@pytest.mark.core("<lambda>0-3")
@pytest.mark.ci
@pytest.mark.parametrize("stop", [0, 2, 3])
@pytest.mark.parametrize("wrap", [lambda s: s, lambda s: resumable(DataLoader(s, batch_size=None))])
def test_state_resumes_at_the_next_batch(data, tmp_path, wrap, stop):
    loader = wrap(Shards(data, 16, window_bytes=400))
    state = State(tmp_path, loader=loader)
    expected = []
    for index, batch in enumerate(state.iterate(loader)):
        expected += labels([batch]) if index > stop else []
        if index == stop:
            state.commit(1)
    following = labels(state.iterate(loader))
    loader = wrap(Shards(data, 16))
    state = State(tmp_path, loader=loader)
    state.restore()
    assert labels(state.iterate(loader)) == expected
    assert labels(state.iterate(loader)) == following


@pytest.mark.parametrize("shuffle", [True, False])
@pytest.mark.parametrize("window_bytes", [None, 200])
def test_a_loop_may_keep_and_change_its_batches(data, shuffle, window_bytes):
    shards = Shards(data, 4, shuffle=shuffle, window_bytes=window_bytes)
    for _ in range(2):
        kept = list(shards)
        assert sorted(flat(labels(kept))) == list(range(61))
        for (label,) in kept:
            label.zero_()


def test_a_label_that_could_be_taken_for_the_feature_needs_an_order(tmp_path):
    x = np.arange(24, dtype="f4").reshape(12, 2)
    with ShardWriter(tmp_path / "data") as writer:
        writer.append(y=-x, x=x)
    shards = Shards(tmp_path / "data", 12, shuffle=False)
    with pytest.raises(ConfigError, match=r"shards.fields = \['x', 'y'\]"):
        next(iter(shards))
    with pytest.raises(ConfigError, match="no field"):
        shards.fields = ["z"]
    shards.fields = ["x", "y"]
    np.testing.assert_array_equal(next(iter(shards)), [x, -x])
