"""The specification in docs/reference/dataset-format.md, compared with real datasets."""

import json
import re
import shutil

import pytest

from mpidl.data.schema.field import Field
from mpidl.data.schema.manifest import Manifest, Shard
from mpidl.data.schema.windows import StoredWindows
from tests.jobs.manual.pages import checks
from tests.paths import ROOT

PAGE = "docs/reference/dataset-format.md"
COMPARE = """
import sys
for name in ("velocity", "drag"):
    expected = np.concatenate([h5py.File(f"run{n}.h5")[name] for n in range(2)])
    for folder in ("flow", "indexed"):
        np.testing.assert_array_equal(read_field(folder, name), expected)
for split in ("train", "test"):
    try:
        values = read_field(f"parts/{split}", "drag")
    except AssertionError:  # the lines may decline a dataset, but not misread it
        continue
    assert len(values) == 50 and np.isin(values, expected).all()
assert "mpidl" not in sys.modules
"""


def read_table(heading):
    """Return the cells of the last table under a heading."""
    section = (ROOT / PAGE).read_text().split(f"# {heading}\n")[1].split("\n#")[0]
    lines = section.rpartition("--- |\n")[2].splitlines()
    return [line.split("|")[1:-1] for line in lines if line.startswith("|")]


@pytest.mark.parametrize(
    ("heading", "schema"),
    [
        ("The manifest", Manifest),
        ("A field", Field),
        ("A shard", Shard),
        ("Ragged fields and time series", StoredWindows),
    ],
)
def test_the_page_has_each_key(heading, schema):
    keys = {key for row in read_table(heading) for key in re.findall(r"`(\w+)`", row[0])}
    assert keys == set(schema.__struct_fields__)


@checks(
    PAGE,
    solver="default_rng",
    shard="mpidl shard",
    index="mpidl index",
    reader="def read_field",
    shape="(100, 16, 16, 2)\n",
)
def test_h5py_alone_reads_the_example(terminal, solver, shard, index, reader, shape):
    terminal.python(solver)
    terminal.run_pooled(shard)
    terminal.run_pooled(index)
    terminal.run_pooled(index.text.replace("--out indexed", "--split 0.5,0.5 --out parts"))
    terminal.assert_shown(shape, terminal.python(reader, COMPARE))
    manifest = terminal.read_json("flow/manifest.json")
    for heading, entry in (
        ("The manifest", manifest),
        ("A field", manifest["fields"]["velocity"]),
        ("A shard", manifest["shards"][0]),
    ):
        for key, example, _ in read_table(heading):
            if example.strip():
                assert entry[key.strip(" `")] == json.loads(example.strip(" `"))


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("h5ls"), reason="h5ls is not installed")
@checks(PAGE, solver="default_rng", shard="mpidl shard", command="h5ls", listing="Dataset {50}")
def test_the_listing_of_a_shard(terminal, solver, shard, command, listing):
    terminal.python(solver)
    terminal.run_pooled(shard)
    assert terminal.run(command) == terminal.text(listing)
