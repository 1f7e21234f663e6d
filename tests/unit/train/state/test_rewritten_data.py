"""A run resumes on samples that were written again, with statistics that round differently."""

from pathlib import Path

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data import ShardWriter
from mpidl.data.schema.field import Field, Statistics
from mpidl.task.rounding import differs_only_by_rounding, keep_saved_rounding, list_changed_fields
from mpidl.task.spec import FieldSpec, InputSpec, TargetSpec
from tests.support.training.callbacks import assert_same_weights

SETTINGS = """
data.train = "data"
model = {name = "mlp", hidden = [4]}
train = {epochs = 2, global_batch = 64, output = "run", precision = "float64"}
optim.lr = 1e-3
"""


@pytest.mark.parametrize(
    ("saved", "new", "is_same"),
    [
        ((9.0, 2.0), (9 + 2e-15, 2 - 4e-16), True),
        ((9.0, 2.0), (9 + 1e-7, 2.0), False),
        ((9.0, 2.0), (9.0, 2 + 1e-7), False),
        ((1e-17, 2.0), (-3e-17, 2.0), True),
        ((0.0, 1e-20), (1e-22, 1e-20), False),
        ((1e9, 1e-3), (1e9 + 2e-7, 1e-3 + 1e-8), True),
        ((0.1, 1.0), (0.1 + 2e-17, 1e-17), True),
        ((0.1, 1.0), (0.1, 1e-3), False),
        ((0.1, 1.0), (0.2, 1.0), False),
    ],
    ids=[
        "rounding",
        "other mean",
        "other std",
        "mean near zero",
        "tiny scale",
        "large mean",
        "constant channel",
        "small std",
        "shifted",
    ],
)
def test_the_tolerance_follows_each_channel(saved, new, is_same):
    fields = [FieldSpec("x", (2,), (5e12, mean), (1e12, std)) for mean, std in (saved, new)]
    assert differs_only_by_rounding(*fields) == is_same
    assert differs_only_by_rounding(*reversed(fields)) == is_same


def write(size, shift=0.0):
    x = np.random.default_rng(0).normal(9, 1, (301, 3)) + shift
    x[:, 1] = 0.1
    x[:, 2] -= x[:, 2].mean()
    with ShardWriter("data", overwrite=True) as writer:
        for start in range(0, len(x), size):
            writer.append(x=x[start : start + size], y=x[start : start + size, 2])
            writer.commit()
    return writer.manifest.fields["x"].statistics


def train(*settings):
    return main(["train", "run.toml", "--auto-resume", *(f"--set={each}" for each in settings)])


@pytest.mark.core("data.normalize=channel")
@pytest.mark.slow
@pytest.mark.parametrize(
    "setting", ["data.normalize=channel", "data.normalize=field", "task.linear_path=true"]
)
def test_the_run_keeps_its_normalization(setting, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("run.toml").write_text(SETTINGS)
    before = write(301)
    assert not train(setting, "train.output=whole")
    assert not train(setting, "train.max_steps=5")
    if setting == "data.normalize=channel":
        write(301, shift=1e-6)
        assert train(setting) and "other samples" in capsys.readouterr().err
    assert write(47) != before
    assert not train(setting)
    assert_same_weights("run", "whole")


@pytest.mark.parametrize(
    ("now", "has_changed"),
    [
        ((2.0, 3.0, (1.0, 3.0), (1.0, 4.0)), False),
        ((2.0, 3.0, (1 + 2e-16, 3.0), (1.0, 4.0)), False),
        ((2.0, 3.0, (3.0, 1.0), (1.0, 4.0)), True),
        ((2.0, 3.0, (1.0, 3.0), (4.0, 1.0)), True),
        ((2.0, 3.0, (1.0, 3.0, 2.0), (1.0, 4.0, 3.0)), True),
        ((2.0, 3.0), False),
        ((2.1, 3.0), True),
        ((2.0, 3.1), True),
    ],
    ids=[
        "equal",
        "rounding",
        "means swapped",
        "stds swapped",
        "further channel",
        "no channels",
        "other mean",
        "other std",
    ],
)
def test_fields_are_compared_by_channel_if_both_have_channels(now, has_changed):
    saved = dict.fromkeys("xy", Statistics.with_checksum(2.0, 3.0, (1.0, 3.0), (1.0, 4.0)))
    assert list_changed_fields({"x": Statistics.with_checksum(*now)}, saved) == ["x"] * has_changed


@pytest.mark.parametrize(
    ("std", "data_std", "is_same"), [(1.0, 0.0, True), (1.0, 1e-9, False), (2.0, 1e-9, True)]
)
def test_an_unscaled_field_is_compared_at_the_scale_of_its_data(std, data_std, is_same):
    fields = [FieldSpec("x", (2,), (0.0,), (std,), missing=(np.nan, x)) for x in (1e-10, 2e-10)]
    assert differs_only_by_rounding(*fields, data_std) == is_same


def test_each_field_keeps_only_its_own_saved_statistics():
    def describe(**means):
        *features, label = (FieldSpec(name, (1,), (mean,)) for name, mean in means.items())
        return InputSpec("regression", tuple(features), TargetSpec((label,)))

    tiny = Field("float32", (1,), "feature", statistics=Statistics.with_checksum(0.0, 1e-9))
    saved = describe(a=1e-12, b=2e-12, tiny=3e-12, changed=1.0, y=4e-12)
    now = describe(a=0.0, b=0.0, tiny=0.0, changed=0.0, y=0.0)
    kept = keep_saved_rounding(now, saved, {"tiny": tiny, "a": Field("int64", (1,), "feature")})
    assert kept == describe(a=1e-12, b=2e-12, tiny=0.0, changed=0.0, y=4e-12)
    fields = [FieldSpec("x", (3,), (0.0,) * 2, (1.0, 9.0), (x,) * 3) for x in (0.0, 5e-9)]
    assert differs_only_by_rounding(*fields)  # without a matching channel, by the largest scale
