"""The TensorBoard thread does not disturb the imports of other threads."""

from __future__ import annotations

import importlib
import sys

import pytest

from mpidl.base.extras import hidden
from tests.support.threads import TIMEOUT, in_thread


def test_a_module_is_hidden_only_from_the_calling_thread(tmp_path, monkeypatch):
    (tmp_path / "slow_package.py").write_text("VALUE = 7\n")
    monkeypatch.syspath_prepend(tmp_path)
    try:
        with hidden("slow_package"):
            with pytest.raises(ImportError):
                importlib.import_module("slow_package")
            module = in_thread(importlib.import_module, "slow_package").result(TIMEOUT)
        assert module.VALUE == 7 and sys.modules["slow_package"] is module
    finally:
        sys.modules.pop("slow_package", None)
