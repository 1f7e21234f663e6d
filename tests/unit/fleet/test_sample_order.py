"""A loop over a plain `Loader` resumes in the order in which it was saved."""

from contextlib import closing, contextmanager
from itertools import islice

import msgspec
import numpy as np
import pytest

from mpidl.checkpoint.file import layout
from mpidl.data import LaneSampler, Loader, Reader, ShardWriter
from mpidl.data.loading import training
from mpidl.data.loading.sampler import automatic_windows
from mpidl.errors import ConfigError
from tests.support.raising import raises
from tests.support.strategies.small_loops import build
from tests.support.thread_programs import run_program

SAMPLES, BATCH, STEPS, WINDOW = 48, 4, 12, 2


@pytest.fixture(autouse=True)
def _large_dataset(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(training, "WINDOW_BYTES", 3 * WINDOW * BATCH * 8)
    with ShardWriter("data") as writer:
        writer.append(x=np.arange(float(SAMPLES))[:, None])


@contextmanager
def open_loader(**options):
    sampler = LaneSampler(SAMPLES, BATCH, **options)
    with Reader("data") as reader, closing(Loader(reader, sampler)) as loader:
        yield loader


@contextmanager
def saving_version_14():
    """Write the metadata of release 0.14.0, whose samplers had no window by default."""
    encode = msgspec.json.encode

    def encode_old(value):
        if isinstance(value, layout.Meta):
            value = msgspec.json.decode(encode(value)) | {"version": 14}
            value.pop("has_automatic_windows", None)
        return encode(value)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(msgspec.json, "encode", encode_old)
        yield


def list_samples(batches):
    return [batch.arrays["x"][:, 0].tolist() for batch in batches]


def list_two_epochs(window):
    with open_loader(window=window) as loader:
        return list_samples(loader.epoch(0)) + list_samples(loader.epoch(1))


def run_fleet(stop, *, is_loader_first=True, **options):
    def run(context):
        optimizer = build()
        with open_loader(**options) as first:
            next(first.epoch(0))  # a look at the shapes
            resumed = optimizer.resume("run")
            start = resumed.step if resumed else 0
            with open_loader(**options) as second:
                loader = first if is_loader_first else second
                epochs = (loader.epoch(n, max(start - n * STEPS, 0)) for n in (0, 1))
                batches = (batch for epoch in epochs for batch in epoch)
                samples.extend(list_samples(islice(batches, stop - start)))
        optimizer.save("run", stop)
        optimizer.close()

    samples = []
    run_program((0,), run)
    return samples


def run_state(stop, *, has_loop=True, **options):
    state = pytest.importorskip("mpidl.torch").State("run", ignore=["samples"], epoch=0, done=0)
    samples = []
    with open_loader(**options) as loader:
        if not has_loop:
            state.restore()
        for epoch in state.loop(range(2)) if has_loop else range(state.epoch, 2):
            state.epoch = epoch
            for batch in state.iterate(loader.epoch(epoch)):
                samples += list_samples([batch])
                state.done += 1
                if state.done == stop:
                    state.commit()
                    raise InterruptedError(samples)
    return samples


def run_job(kind, stop, **options):
    if kind.startswith("fleet"):
        return run_fleet(stop, is_loader_first=kind == "fleet", **options)
    pytest.importorskip("torch")
    with pytest.raises(InterruptedError) as raised:
        run_state(stop, has_loop=kind == "loop", **options)
    samples = raised.value.args[0]
    del raised  # its frames hold the State, and with it the folder's lock
    return samples


KINDS = ["fleet", "fleet with a later loader", "loop", "iterate"]


@pytest.mark.parametrize("kind", KINDS)
def test_a_loop_from_before_the_automatic_window_keeps_its_order(kind, monkeypatch):
    with saving_version_14():
        samples = run_job(kind, 5, window=None)
    for stop in (8, 15):  # the second of these jobs resumes from a current checkpoint
        monkeypatch.setattr(automatic_windows, "is_enabled", True)  # as in a new process
        samples += run_job(kind, stop)
    assert samples == list_two_epochs(None)[:15] != list_two_epochs(WINDOW)[:15]


@pytest.mark.parametrize("kind", KINDS)
def test_a_new_loop_keeps_its_windows(kind, monkeypatch):
    samples = run_job(kind, 5)
    monkeypatch.setattr(automatic_windows, "is_enabled", False)  # after an older loop
    assert samples + run_job(kind, 15) == list_two_epochs(WINDOW)[:15]


def test_an_explicit_window_wins():
    with saving_version_14():
        samples = run_fleet(5, window=3)
    assert samples + run_fleet(15, window=3) == list_two_epochs(3)[:15]


def test_an_epoch_that_began_in_another_order_stops():
    with saving_version_14():
        run_fleet(5, window=None)
    with open_loader() as loader:
        batches = loader.epoch(0)
        next(batches)
        run_program((0,), lambda context: build().resume("run"))
        with raises(ConfigError, option="window"):
            next(batches)
