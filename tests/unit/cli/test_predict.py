"""What `mpidl predict` shows."""

from __future__ import annotations

import pytest

from mpidl.cli.batch import DeferredProgress
from mpidl.cli.predict import describe_counts
from mpidl.inference.results.layout import Notes, PredictionLayout
from mpidl.report import progress


def test_progress_counts_what_is_done_before_and_elsewhere(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(progress, "LINE_SECONDS", 0.0)
    monkeypatch.setattr(progress, "find_terminal", lambda: None)
    shown = DeferredProgress("predicting", quiet=False)
    layout = PredictionLayout(1000, 10, {}, 0, {}, Notes({}))
    told = shown.begin(layout, 400)
    for done in (420, 700, 1000):  # other ranks have done 26 chunks between the two of this one
        told(done)
    shown.close()
    lines = capsys.readouterr().err.splitlines()
    assert [line.split(" (")[0] for line in lines] == [
        f"predicting: {share} %" for share in (42, 70, 100)
    ]


def test_classes_are_named() -> None:
    """A table of predictions has their numbers only."""
    assert describe_counts([1200, 0], ("ant", "b\x1bee")) == "0 ant: 1,200, 1 b?ee: 0"
    assert describe_counts([3, 4], None) == "[3, 4]"
