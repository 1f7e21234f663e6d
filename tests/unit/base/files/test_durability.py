"""Whatever a commit, a dataset, a checkpoint or a result publishes has been synced before."""

import errno
import os
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from mpidl import nn, save_model
from mpidl.api.run import Run
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.base.files import folders, publish_new, sync, write_file
from mpidl.base.files.sharedfs import PAGE
from mpidl.base.files.threads import OptionalThread
from mpidl.checkpoint import companions
from mpidl.checkpoint.retention import link_final_as_best, signature_path
from mpidl.cli.main import main
from mpidl.cluster.packed_environment import PACK, stage_environment
from mpidl.data import ShardWriter
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import Source
from mpidl.data.staging.stage import stage
from mpidl.data.storage.hdf5 import open_file
from mpidl.data.storage.locations import StageConfig
from mpidl.data.writing.ledger import STATE
from mpidl.inference.export.folder import HuggingFaceFolder
from mpidl.inference.results import answers
from mpidl.inference.results.journal import list_journals
from mpidl.inference.results.store import PredictionFile
from mpidl.launch.files import saving
from mpidl.optim import RunState
from mpidl.report.metrics import read_history
from mpidl.security.audit.log import AuditLog
from mpidl.security.sealing import files as sealing
from mpidl.security.sealing.key_files import GENERATIONS
from mpidl.security.sealing.keys import envelope_for
from mpidl.storage.contents import write_sealed
from tests.support.checkpoints.files import meta
from tests.support.commands import configure, vectors
from tests.support.data.simulations import DIRECT, Simulation
from tests.support.inference.store import LAYOUT, fill
from tests.support.power_cuts import cuts  # noqa: F401
from tests.support.security.audit import SIGNER
from tests.support.security.keys import keys  # noqa: F401
from tests.support.thread_ranks import on_ranks

DATA = Path("data")


def command(line):
    assert main(line.split()) == 0


def on_hosts(function):
    on_ranks(3, lambda context: function(replace(context, nodes=3)))


def write_vectors(context, samples=60, **options):
    arrays = vectors(samples)
    source = Source(samples, lambda low, high: {k: a[low:high] for k, a in arrays.items()})
    write_dataset(source, DATA, WriteOptions(3, **options), context, lambda count: None)


@pytest.fixture(params=["links", "no links"])
def links(request, cuts, monkeypatch):
    def reject(*paths):
        raise OSError(errno.EPERM, "this file system has no hard links")

    if request.param == "no links":
        monkeypatch.setattr(os, "link", reject)


@pytest.mark.parametrize("shared", [False, True])
def test_a_dataset_of_several_hosts(cuts, shared):
    on_hosts(partial(write_vectors, samples=3000, shared=shared))
    cuts.assert_durable(DATA)


@pytest.mark.parametrize("words", ["shard", "shard --seal-for alice", "index --checksum"])
def test_splits_and_their_replacement(keys, cuts, words):
    with open_file(Path("a.h5"), "w") as file:
        file.update(vectors())
    for _ in range(2):
        name, _, options = words.partition(" ")
        command(f"{name} a.h5 --out data --split 0.8,0.2 --overwrite {options}")
        cuts.assert_durable(DATA)


def test_a_replacement_that_a_reader_completes(cuts):
    new = folders.create_partial_folder(DATA)
    for folder in (new, new.with_suffix(".old")):
        folder.mkdir(exist_ok=True)
        write_file(folder / "file", folder.suffix.encode())
    assert folders.complete_replacement(DATA)
    cuts.assert_durable(DATA)


@pytest.mark.parametrize("seed", [0, 1, DIRECT + 2, DIRECT + 3])
def test_each_commit_of_a_simulation(cuts, seed):
    simulation = Simulation(seed)
    simulation.steps = 5
    simulation.commits = {2, 3}
    copies = {}

    def after_step(step):  # of the first rank whose commit returns
        if step in simulation.commits and step not in copies:
            copies[step] = cuts.copy(DATA, Path(f"cut-{step}"))

    def check_shards(path):
        if path.name.startswith(STATE) and (shards := list(DATA.glob("*.h5"))):
            cuts.assert_durable(*shards)

    cuts.before_sync = check_shards
    with simulation.small_limits():
        on_ranks(2, partial(simulation.run, DATA, after_step=after_step), seed)
        cuts.assert_durable(DATA)
        cuts.before_sync = lambda path: None
        for step in simulation.commits:
            with ShardWriter(copies[step], append=True) as writer:
                assert writer.resume()["step"] == step
            simulation.check(copies[step], step)


@pytest.mark.parametrize("seed", [0, DIRECT + 2, DIRECT + 3])
def test_a_simulation_without_commits(cuts, seed):
    simulation = Simulation(seed)

    def write(context):
        with ShardWriter(DATA, comm=context) as writer:
            for step in range(3):
                batch = simulation.draw_step(np.random.default_rng(step), step)
                simulation.append(writer, batch, step, context)

    with simulation.small_limits():
        on_ranks(2, write, seed)
    cuts.assert_durable(DATA)


@pytest.mark.parametrize("seal_for", [(), ("alice",)], ids=["plain", "encrypted"])
def test_a_checkpoint_of_several_hosts(keys, cuts, links, seal_for, monkeypatch):
    # In the ranks' own threads, no early sync can cover the last block by chance.
    monkeypatch.setattr(OptionalThread, "submit", finish_late)
    folder = Path("checkpoints")

    def save(step, context):
        buffers = {"parameters": np.ones(15_000, np.float32)}
        snapshot = ckpt.select(meta(step), buffers, RunState(), context).copy()
        path = ckpt.checkpoint_path(folder, step)

        def retain():
            cuts.assert_durable(path)  # before its predecessor is deleted
            write_file(signature_path(path), b"a signature")
            ckpt.retain(path, keep=1, best=step == 1)

        options = {"background": False, "seal_for": seal_for}
        ckpt.begin_writing(path, snapshot, context, retain, **options).finish()

    for step in (1, 2):
        on_hosts(partial(save, step))
        cuts.assert_durable(*folder.iterdir())
    link_final_as_best(ckpt.checkpoint_path(folder, 2))
    cuts.assert_durable(*folder.iterdir())


def finish_late(thread, function, *arguments):
    result = function(*arguments)
    return SimpleNamespace(result=lambda: result, done=lambda: False)


def test_a_run_its_copy_and_its_results(cuts, context, tmp_path):
    write_vectors(context)
    command(f"train {configure(tmp_path)} --set train.log_every=1")
    cuts.assert_durable(*Path("run/checkpoints").glob("*.h5"))
    left = cuts.copy(Path("run"), Path("cut"), keeps_names=True)
    assert {record["step"] for record in read_history(left / "metrics.jsonl").records} == {1, 2, 3}
    Run("run").save("copy")
    cuts.assert_durable("copy")
    for name in ("a.h5", "a.csv", "a.csv --overwrite"):
        command(f"predict run data --out {name}")
        cuts.assert_durable(name.split()[0])
    command("export run --out a.safetensors")
    cuts.assert_durable("a.safetensors")


def test_the_checkpoint_of_a_second_network(cuts):
    first = ckpt.checkpoint_path(Path("saved"), 1)
    companions.prepare_companion(first, "critic")
    write_file(companions.companion_path(first, "critic", "token"), b"a checkpoint")
    write_file(first, b"the commit")
    companions.publish_companion(first, "critic", "token", 0, is_new=True)
    cuts.assert_durable(first, "saved/critic")


def test_a_saved_model(cuts):
    model = nn.Model([nn.Dense(2)], (3,), NumpyOps())
    model.parameters.initialize(1)
    cuts.assert_durable(save_model("model.h5", model))


def test_the_state_of_a_pytorch_loop(cuts):
    torch = pytest.importorskip("torch")
    from mpidl.torch import State

    state = State("saved", values=torch.zeros(5))
    for _ in state.loop(range(2), every_steps=1):
        state.values += 1
    cuts.assert_durable(*Path("saved").rglob("*.h5"))


def test_the_journal_of_a_prediction_follows_its_chunks(cuts, context):
    layout = replace(LAYOUT, samples=4 * PAGE, chunk=PAGE)  # the journal itself holds partial pages
    store = PredictionFile(Path("out.h5"), layout, context, restart=False)
    parts = store._parts
    journals = []

    def check_chunks(path):
        if path in list_journals(parts.folder.resolve()):
            cuts.assert_durable(store.path, parts.folder / "0")
            journals.append(path)

    cuts.before_sync = check_chunks
    parts.append(b"an output of variable size")
    fill(store, [3, 1])
    store.close()
    cuts.assert_durable(parts.folder)
    assert journals


def test_the_answers_of_a_running_generation(cuts, monkeypatch):
    monkeypatch.setattr(answers, "SYNC_SECONDS", -1)
    unchanged = [lambda name, row, answer: answer] * 2
    answers.KeptAnswers(answers.AnswerFiles(cuts.root, *unchanged)).keep(3, b"an answer")
    cuts.assert_durable(*cuts.root.iterdir())


def test_a_file_that_must_not_replace_another(cuts, links):
    Path("new.partial").write_text("content")
    assert publish_new(Path("new.partial"), Path("new"))
    cuts.assert_durable("new")


def test_an_exported_folder_and_its_replacement(cuts):
    for text in ("first", "second"):
        with HuggingFaceFolder(Path("model"))._writing() as folder:
            (folder / "adapter").mkdir()
            for name in ("config.json", "adapter/weights"):
                (folder / name).write_text(text)  # as transformers does, without a sync
        cuts.assert_durable("model")


def test_a_staged_shard_is_synced_when_it_is_done(cuts, context, tmp_path):
    write_vectors(context)
    cuts.find_host = lambda: "node"
    config = StageConfig(folder=str(tmp_path / "local"))
    with closing(stage(["data"], config, context, verify=True)) as staging:
        staging.wait()
        left = cuts.copy(staging.folders[0], Path("cut"), keeps_names=True)
    shards = list(DATA.glob("*.h5"))
    assert shards and all((left / path.name).read_bytes() == path.read_bytes() for path in shards)


def test_a_packed_environment(cuts, context, tmp_path_factory):
    node = tmp_path_factory.mktemp("node")
    for name in ("bin", "conda-meta"):
        (node / "conda" / name).mkdir(parents=True)
    config = StageConfig(folder=str(node / "disk"))
    stage_environment(node / "conda", cuts.root / "packs", config, context)
    cuts.assert_durable(*(path.parent for path in Path("packs").glob(f"*/{PACK}")))


def test_a_script_overwrites_its_checkpoint(cuts):
    write_file("last.pt", b"old")
    assert saving.replace_safely("last.pt", lambda name: Path(name).write_text("new"), str)
    assert not cuts.premature


@pytest.mark.parametrize("fails", [False, True])
def test_a_script_overwrites_its_checkpoint_on_a_full_disk(cuts, monkeypatch, fails):
    write_file(path := cuts.root / "last.pt", b"old")
    monkeypatch.setattr(saving, "cramped", {path})
    with suppress(OSError), saving.keeping_copy("last.pt"):
        path.write_text("new")
        if fails:
            sync(path)
            raise OSError(errno.ENOSPC, "full")
    assert path.read_text() == ("old" if fails else "new")
    cuts.assert_durable(path)


def test_a_change_of_recipients(keys, cuts):
    write_sealed(path := Path("file"), b"content", envelope_for(["alice", "bob"]))
    cuts.assert_durable(path)
    sealing.rewrap(path, remove=["bob"])
    cuts.assert_durable(path)
    notes = list(cuts.copy(keys, Path("cut"), keeps_names=True).rglob(GENERATIONS))
    assert notes and all(note.read_bytes() for note in notes)


def test_an_audit_log(cuts):
    (folder := Path("audit")).mkdir()
    with closing(AuditLog(folder, folder, SIGNER, 1, "a")) as log:
        log.add("train.started")
        left = cuts.copy(folder, Path("cut"), keeps_names=True)
        for name in ("a.jsonl", "a.heads.jsonl"):
            assert (left / name).read_bytes() == (folder / name).read_bytes() != b""
