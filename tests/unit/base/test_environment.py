"""Environment variables: a value that would have no effect is refused."""

from __future__ import annotations

import pytest

from mpidl.base.environment import VARIABLES, Variable
from mpidl.errors import ConfigError


@pytest.mark.parametrize("variable", [one for one in VARIABLES if one.choices], ids=str)
def test_a_misspelt_value_is_refused(variable: Variable, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(variable.name, "")
    assert variable.value == variable.default
    for value in variable.choices:
        monkeypatch.setenv(variable.name, value)
        assert variable.value == value
    monkeypatch.setenv(variable.name, "Yes")
    with pytest.raises(ConfigError, match=variable.name) as caught:
        _ = variable.value
    assert variable.choices[0] in caught.value.remedy
