"""A command that read a table correctly in an earlier release gives the same samples."""

from __future__ import annotations

import json
from pathlib import Path

import msgspec
import numpy as np
import pytest
from packaging.version import Version

from mpidl.data.schema.plan import ReadingPlan
from mpidl.importers.formats import open_source
from tests.promise.reading.corpus import CASES, digest, shard

HERE = Path(__file__).parent
RESULTS = {path.stem: json.loads(path.read_text()) for path in sorted(HERE.glob("*.json"))}


@pytest.mark.core("regression", "watts", "some units", "west", "fractions")
@pytest.mark.parametrize("name", CASES)
def test_samples_are_unchanged_unless_they_were_wrong(name, tmp_path, context):
    case, now = CASES[name], shard(CASES[name], tmp_path)
    earlier = {release: each[name]["samples"] for release, each in RESULTS.items() if each[name]}
    differing = [release for release, old in earlier.items() if not now or old != now["samples"]]
    assert earlier and bool(differing) == bool(case.changed), differing


@pytest.mark.parametrize(
    "release", [release for release in RESULTS if Version(release) >= Version("0.3.0")]
)
def test_a_stored_plan_reads_its_table_as_before(release, tmp_path):
    for name, result in RESULTS[release].items():
        if result:
            CASES[name].write(tmp_path / "a.csv")
            source = open_source(
                [tmp_path / "a.csv"],
                known={column: {} for column in result["columns"]},
                plan=msgspec.convert(result["plan"], ReadingPlan),
                missing="--missing" in CASES[name].options,
            )
            features = np.nan_to_num(source.read(0, source.samples)["features"], nan=-1)
            assert digest(features) == result["samples"]["features"], name
