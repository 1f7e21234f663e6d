"""Errors and notes of the Python API name arguments, whatever the wording around them."""

import re

import numpy as np
import pytest

import mpidl
from mpidl.api.rendering import python_errors, python_name, render_error, render_note
from mpidl.base.messages import MessageText, Option, Phrase, SettingName
from mpidl.errors import ConfigError, DataError, MpidlError
from tests.support.raising import raises

X = np.random.default_rng(0).normal(size=(40, 3))
FLAG = re.compile(r"--[a-z]")


def test_a_message_has_both_forms() -> None:
    text = (
        "a " + MessageText(Option("--missing", "mean"), " b ", SettingName("train.epochs")) + " c"
    )
    assert text == "a --missing mean b train.epochs c"
    assert render_note(text) == 'a missing="mean" b epochs c'


def test_plain_text_is_never_rewritten() -> None:
    """A column or a file can have the name of an option."""
    assert render_note("'--label' train.epochs") == "'--label' train.epochs"


def test_a_reference_without_an_argument_keeps_its_name() -> None:
    assert python_name(SettingName("optim.lr")) == "optim.lr"
    assert python_name(Option("--split", "0.5")) == "--split 0.5"


def test_a_note_for_commands_is_suppressed() -> None:
    assert render_note("note: " + MessageText(Phrase("regression_note", "anything"))) == ""
    assert render_note("so " + MessageText(Phrase("shard", "shard them"))) == "so try again"


@pytest.mark.parametrize(("single_rank", "prefix"), [(True, ""), (False, "rank 0, ")])
def test_rendering_keeps_the_fields(single_rank: bool, prefix: str) -> None:
    fields = {"setting": "train.global_batch", "file": "a.csv", "column": "age"}
    error = DataError("wrong", remedy=MessageText(Option("--label", "age")), **fields).with_rank(0)
    expected = raises(DataError, where=f"{prefix}batch_size", remedy='y="age"', **fields)
    with expected, python_errors(single_rank=single_rank):
        raise error


@pytest.mark.parametrize(
    ("table", "label", "argument"),
    [
        ("a,kind\n" + "1.5,oak\n,elm\n" * 9, "kind", 'missing="mean"'),
        ("a,kind\n" + "1.5,oak\n2.5,elm\n" * 9, "knid", "y"),
    ],
    ids=["missing value", "unknown label"],
)
def test_errors_of_an_importer_name_arguments(tmp_path, table, label, argument) -> None:
    (tmp_path / "a.csv").write_text(table)
    with pytest.raises(DataError) as caught:
        mpidl.fit(tmp_path / "a.csv", label, output=tmp_path / "run", verbose=False)
    assert argument in caught.value.remedy.replace(",", " ").split()
    assert not FLAG.search(str(caught.value)) and "rank" not in caught.value.where


@pytest.mark.ci
@pytest.mark.parametrize(
    ("argument", "value", "setting"),
    [
        ("epochs", -1, "train.epochs"),
        ("epochs", "3", "train.epochs"),
        ("batch_size", -1, "train.global_batch"),
    ],
)
def test_errors_in_settings_name_arguments(tmp_path, argument, value, setting) -> None:
    with raises(ConfigError, setting=setting, match=argument) as caught:
        mpidl.fit(X, X[:, 0] > 0, output=tmp_path / "run", verbose=False, **{argument: value})
    assert setting not in str(caught.value)


@pytest.mark.ci
def test_a_remedy_of_the_sampler_names_the_argument(tmp_path) -> None:
    with pytest.raises(MpidlError) as caught:
        mpidl.fit(X, X[:, 0] > 0, batch_size=64, output=tmp_path / "run", verbose=False)
    assert "batch_size" in caught.value.remedy and "global_batch" not in str(caught.value)


@pytest.mark.ci
def test_notes_of_fit_name_no_options(tmp_path, capsys) -> None:
    mpidl.fit(X, X.sum(axis=1), epochs=1, output=tmp_path / "run")
    notes = [line for line in capsys.readouterr().err.splitlines() if line.startswith("note")]
    assert notes and not re.search("--[a-z]|'label'.*regression", "\n".join(notes))


@pytest.mark.ci
def test_a_language_model_notes_that_it_ignores_y(tmp_path, capsys) -> None:
    tokens = np.arange(72).reshape(8, 9) % 5
    model = {"name": "gpt", "width": 8, "depth": 1, "heads": 1}
    for y in tokens[:, 1:], None:
        run = {"epochs": 1, "output": tmp_path / "run", "overwrite": True}
        mpidl.fit(tokens[:, :-1], y, task="language_model", model=model, **run)
        assert ("note: y " in capsys.readouterr().err) == (y is not None)


def test_a_location_is_rewritten_only_if_it_is_the_option_or_the_setting():
    for fields, where in [
        ({"option": "--resume"}, "resume=True"),
        ({"where": "--resume"}, "--resume"),
        ({"where": "train.seed"}, "train.seed"),
        ({}, ""),
    ]:
        error = DataError(MessageText(Option("--missing")), remedy="none", **fields)
        rendered = render_error(error, single_rank=True)
        assert (rendered.where, rendered.what) == (where, 'missing="..."')


def test_a_quiet_run_prints_only_its_warnings(capsys, tmp_path) -> None:
    settings = {"epochs": 1, "output": tmp_path / "run", "data": {"aligned_axes": ["station"]}}
    mpidl.fit(X, X[:, 0], verbose=False, **settings)
    printed = capsys.readouterr()
    assert "data.aligned_axes" in printed.err
    assert not printed.out and "note:" not in printed.err and "epoch 1/" not in printed.err
