"""If signatures are required, no unverified file reaches the unpickler."""

import pytest

from mpidl.config import load_config
from mpidl.errors import ConfigError
from tests.support.raising import raises


@pytest.mark.ci
def test_a_built_in_model_rejects_them(tmp_path):
    weights = tmp_path / "net.pth"
    weights.write_bytes(b"PK\x03\x04" + bytes(100))
    (tmp_path / "run.toml").write_text(
        f'data.train = "data"\nmodel.weights = "{weights}"\nmodel.allow_pickle = true\n'
        "security.require_signatures = true\n"
    )
    with raises(ConfigError, setting="model.weights", match="signature"):
        load_config(tmp_path / "run.toml")
