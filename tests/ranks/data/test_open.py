"""A function that only opens a file gives the dataset of that file, on any number of ranks."""

from __future__ import annotations

import json
import os
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from mpidl.cli.main import main
from mpidl.data.schema.manifest import load_manifest
from mpidl.data.schema.plan import OPEN
from mpidl.data.storage.described.origins_file import load_origins
from mpidl.importers.opener.spool import SpooledArray, open_spool
from tests.support.data.opened import PLAIN_READERS, WRITERS, read_all

pytest.importorskip("xarray")
pytestmark = pytest.mark.mpi
SEEDS = range(*map(int, os.environ.get("MPIDL_TEST_OPEN_SEEDS", "6:36").split(":")))


@pytest.fixture
def folder(context, tmp_path):
    yield Path(context.comm.bcast(str(tmp_path)))
    context.comm.Barrier()


@pytest.mark.ci
@pytest.mark.ranks(1, 3)
@pytest.mark.parametrize("seed", range(6))
def test_opened_files_equal_the_files(context, folder, capsys, seed):
    kind = [*WRITERS][seed % 3]
    case = None
    if context.is_root:
        (folder / "readers.py").write_text(PLAIN_READERS)
        case = WRITERS[kind](np.random.default_rng(seed), folder)
    files, options = context.comm.bcast(case)
    options = options.replace("--shuffle", "") if "--frames" in options else options
    function = f"{folder}/readers.py:{kind}{'_parts' * (seed % 2)}"
    outputs = []
    for name, more in (("direct", []), ("opened", ["--open", function])):
        words = [*map(str, files), *options.split(), *more, "--out", str(folder / name)]
        status = main(["shard", *words, "--json"])
        outputs.append((status, *capsys.readouterr()))
    if not context.is_root:
        return
    assert [status for status, *_ in outputs] == [0, 0], (options, outputs)
    notes = [json.loads(out.splitlines()[-1])["notes"] for _, out, _ in outputs]
    assert notes[1] == notes[0]
    manifests = [sorted((folder / n).rglob("manifest.json")) for n in ("direct", "opened")]
    for direct, opened in zip(*manifests, strict=True):
        expected, actual = load_manifest(direct.parent), load_manifest(opened.parent)
        np.testing.assert_equal(read_all(opened.parent), read_all(direct.parent))
        assert [*actual.fields.items()] == [*expected.fields.items()]
        assert actual.grids == expected.grids
        assert replace(actual.plan, opener=None) == (expected.plan or OPEN)
        assert load_origins(opened.parent, actual) == load_origins(direct.parent, expected)


@pytest.mark.slow
@pytest.mark.ranks(1, 2, 3)
@pytest.mark.parametrize("seed", SEEDS)
def test_more_seeds(context, folder, capsys, seed):
    test_opened_files_equal_the_files(context, folder, capsys, seed)


COUNTING = """
import os
def read(path, bad=""):
    with open(path, "a") as file:
        print(os.getpid(), file=file)
    assert path.stem != str(bad), "no header"
    return {"x": [[float(path.stem)] * 2] * 2, "y": [0, 1]}
"""


@pytest.mark.ranks(3)
def test_ranks_divide_the_files_and_fail_together(context, folder, capsys):
    files = [folder / f"{number}.out" for number in range(5)]
    if context.is_root:
        (folder / "readers.py").write_text(COUNTING)
        for file in files:
            file.touch()
    context.comm.Barrier()
    command = ["shard", *map(str, files), "--open", f"{folder}/readers.py:read", "--out"]
    assert main([*command, str(folder / "good")]) == 0
    callers = [int(file.read_text()) for file in files]  # fails for a second line
    assert main([*command, str(folder / "bad"), "--arg", "bad=4"]) != 0
    assert len(set(callers)) == context.size
    assert read_all(folder / "good")["x"][::2, 0].tolist() == [0, 1, 2, 3, 4]
    message = capsys.readouterr().err
    assert ("4.out" in message and "readers.py, line 6" in message) == context.is_root
    if context.is_root:
        assert [path.name for path in folder.iterdir() if path.is_dir()] == ["good"]


@pytest.mark.ranks(3)
def test_each_rank_reads_the_encrypted_arrays_of_all(context, folder):
    with open_spool(folder / "out", context, encrypts=True) as spool:
        place = spool.write("u", np.arange(context.rank))
        arrays = [spool.read(each) for each in context.allgather_object(place, SpooledArray)]
        context.barrier()
    np.testing.assert_equal(arrays, [np.arange(rank) for rank in range(context.size)])
