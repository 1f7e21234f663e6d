"""Arguments of `mpidl.init`."""

import pytest

import mpidl
from mpidl.comm import mpi
from mpidl.errors import ConfigError


@pytest.mark.parametrize("name", ["timeout", "patience"])
def test_both_names_of_the_timeout_are_validated(name):
    with pytest.raises(ConfigError, match="time limit"):
        mpidl.init(mpi.load().COMM_SELF, **{name: -1})
