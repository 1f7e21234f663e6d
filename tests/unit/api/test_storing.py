"""Samples are stored once, but never mistaken for others."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import mpidl


@pytest.mark.slow
def test_equal_numbers_with_other_names_are_other_samples(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rng: np.random.Generator
) -> None:
    monkeypatch.chdir(tmp_path)
    x = rng.standard_normal((60, 3))
    y = x[:, 0] > 0
    options = {"epochs": 1, "verbose": False}
    assert mpidl.fit(x, y, **options).predict(x[:1]).dtype == bool
    assert mpidl.fit(x, y, **options).predict(x[:1]).dtype == bool
    assert len(list(Path("runs/data").iterdir())) == 1

    table = pd.DataFrame(x, columns=["a", "b", "c"]).assign(y=y)
    run = mpidl.fit(table, "y", **options)
    expected = run.predict_proba(table[["a", "b", "c"]])
    np.testing.assert_array_equal(run.predict_proba(table[["c", "a", "b"]]), expected)
    np.testing.assert_array_equal(run.predict_proba(table), expected)

    words = mpidl.fit(x, y.astype(str), **options)
    assert set(words.predict(x)) <= {"False", "True"}
