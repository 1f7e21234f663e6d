"""`mpidl.fit` chooses the settings that 0.7.0 chose, whatever `mpidl init` learns to write.

`releases/0.7.0-fit.xz` has the results of `choose_all` under that release. Never record it again.
"""

import json
import lzma
from pathlib import Path
from random import Random

from mpidl.api.settings import choose_settings
from mpidl.data.schema.field import Field, Statistics
from mpidl.data.schema.manifest import Shard, new_manifest
from mpidl.errors import MpidlError

RECORD = Path(__file__).parent / "releases/0.7.0-fit.xz"
SHAPES = {
    (): None,
    (30,): None,
    (12, 3): None,
    (200, 1): ("time", "channel"),
    (28, 28): None,
    (6, 8): ("y", "x"),
    (32, 32, 3): None,
    (48, 20, 2): ("y", "x", "channel"),
    (4, 16, 16): ("time", "y", "x"),
    (5, 16, 16, 2): ("time", "y", "x", "channel"),
}


def draw_fields(rng):
    shape = rng.choice([*SHAPES])
    names = {"axis_names": SHAPES[shape]} if SHAPES[shape] else {}
    statistics = Statistics.with_checksum(1.0, 2.0)
    x = Field(rng.choice(("float32", "uint8")), shape, "feature", statistics=statistics, **names)
    labels = (
        Field("int64", (), "label", classes=rng.choice((2, 10, 200))),
        Field("float32", (), "label", statistics=statistics),
        Field("float32", (3,), "label", statistics=statistics, axis_names=("class",)),
        Field("float32", shape, "label", statistics=statistics, **names),
        Field("int64", shape[:-1], "label", classes=4),
    )
    tokens = Field("uint16", (32,), "feature", classes=100)
    return rng.choice([*({"x": x, "y": y} for y in labels), {"x": x}, {"tokens": tokens}])


def choose_all():
    choices = []
    for seed in range(300):
        rng = Random(seed)
        samples = rng.choice((40, 700, 3_000, 30_000, 200_000))
        manifest = new_manifest("shards", draw_fields(rng), (Shard("a.h5", samples, 1, "0" * 64),))
        given = rng.choice(({}, {}, {}, {"model": {"name": rng.choice(("mlp", "cnn", "lstm"))}}))
        try:
            tree = choose_settings([Path("a")], Path("b"), given, rng.randint(1, 4), None, manifest)
        except MpidlError:
            tree = None
        choices.append(tree)
    return json.loads(json.dumps(choices))


def test_fit_chooses_what_it_chose_in_0_7():
    recorded = json.loads(lzma.decompress(RECORD.read_bytes()))
    assert sum(map(bool, recorded)) > 200
    for seed, (expected, actual) in enumerate(zip(recorded, choose_all(), strict=True)):
        assert expected in (None, actual), seed
