"""PyTorch is imported early only if the user's files would do nothing before that import."""

import pytest

from mpidl.config.early_import import starts_with_torch

SETS_VARIABLE = "import os\nos.environ['A'] = '1'\nimport torch"


@pytest.mark.parametrize(
    ("source", "overrides", "expected"),
    [
        ("from torch import nn", [], True),
        ("'Doc.'\nfrom __future__ import annotations\nimport math, numpy, torch.nn", [], True),
        (SETS_VARIABLE, [], False),
        ("import os, other\nimport torch", [], False),
        ("import site\nimport torch", [], False),
        ("from .torch import nn", [], False),
        ("import numpy", [], False),
        ("import torch\n(", [], False),
        ("import torch", ["model.name=other.py:Net"], False),
        ("import torch", ["model.name=mlp"], False),
        ("import torch", ["loss.name=other.py:loss"], False),
        ("import torch", ["loss.name=other:loss"], False),
        ("import torch", ["loss.name=net.py:loss"], True),
    ],
)
def test_the_first_statements_decide(tmp_path, monkeypatch, source, overrides, expected):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "net.py").write_text(source)
    (tmp_path / "other.py").write_text(SETS_VARIABLE)
    (tmp_path / "site.py").write_text(SETS_VARIABLE)
    (tmp_path / "run.toml").write_text('data.train = "s3://a/b"\nmodel.name = "net.py:Net"')
    assert starts_with_torch(tmp_path / "run.toml", overrides) is expected
