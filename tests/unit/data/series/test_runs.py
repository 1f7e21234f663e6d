"""`index` warns of mixed runs, a selection that trims one run, and unequal lead times."""

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data import ShardWriter

PAIRS = "--feature u --label u --frames 1 --ahead 1"
SPLIT = "--split 0.75,0.25 --group"
RUN, STEP = np.divmod(np.arange(80), 20)
JITTERED = 0.1 * STEP + np.random.default_rng(0).uniform(0, 0.004, 80)
GROWING = np.linspace(0.01, 0.04, 80)
STEADY = np.arange(80.0)


@pytest.mark.parametrize(
    ("columns", "options", "expected"),
    [
        ({"run": RUN, "time": JITTERED}, PAIRS, "--read run=series"),
        ({"run": RUN, "time": JITTERED}, f"{PAIRS} --read run=series", ""),
        (
            {"nu": RUN / 7, "time": JITTERED},
            f"{PAIRS} --split 0.5,0.5 --group nu",
            "--read nu=series",
        ),
        ({"time": JITTERED}, PAIRS, "--read NAME=series"),
        ({"run": RUN}, PAIRS, "3 of 79 windows"),
        ({"season": RUN, "time": STEADY}, f"{PAIRS} {SPLIT} season", "season=series"),
        ({"time": 4.0 * STEP + RUN}, PAIRS, ""),  # four ranks have taken turns
        ({"time": np.random.default_rng(0).permutation(STEADY)}, PAIRS, ""),
        ({"run": RUN, "time": JITTERED}, "--isel time=5:", "only 1 of them"),
        ({"nu": RUN}, f"{PAIRS} --read nu=series --isel time=5::2", "--sel time="),
        ({"time": JITTERED}, "--isel time=5:-5", "only 2 of them"),
        ({"time": STEADY}, "other --isel time=5:", "all 2 runs"),
        ({"run": RUN, "time": JITTERED}, "--sel time=0.5: --isel time=::2 --isel sample=9:", ""),
        ({"time": STEADY}, "--isel time=5:", ""),
        ({"time": GROWING.cumsum()}, PAIRS, "from 0.0104 to 0.04"),
        ({"time": GROWING.cumsum()}, "--frames 3", "lead times"),
        ({"time": GROWING.cumsum(), "dt": GROWING}, f"{PAIRS} --feature dt", ""),
        ({"time": (GROWING + 0.03).cumsum()}, PAIRS, ""),
    ],
)
def test_the_warning_names_the_option(columns, options, expected, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for folder in ["flow", "other"] if "other" in options else ["flow"]:
        with ShardWriter(folder) as writer:
            writer.describe(axes={"u": "x"}, others=list(columns))
            writer.append(u=np.random.default_rng(0).random((80, 3)), **columns)
    assert main(f"index flow {options} --out pairs".split()) == 0
    warnings = [line for line in capsys.readouterr().err.splitlines() if "warning:" in line]
    assert len(warnings) == bool(expected) and expected in "".join(warnings)


@pytest.mark.parametrize(("values", "warns"), [(STEP % 7, False), (RUN, True)])
def test_a_daily_count_is_no_run(values, warns, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    rows = (f"{np.datetime64('2020-01-01') + n},{value},{n / 3}" for n, value in enumerate(values))
    (tmp_path / "rides.csv").write_text("\n".join(["date,member,y", *rows]))
    assert main(["shard", "rides.csv", "--label", "y", "--frames", "3", "--out", "data"]) == 0
    assert ("--read member=series" in capsys.readouterr().err) == warns
