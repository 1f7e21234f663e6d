"""A new run needs the normalization that its pretrained image model expects."""

from types import SimpleNamespace

import pytest

from mpidl.assembly import normalization
from mpidl.config import build_config
from mpidl.errors import ConfigError
from mpidl.task import FieldSpec
from tests.support.raising import raises


@pytest.mark.parametrize("data", [{}, {"normalize": "field"}, {"mean": 120, "std": 60}])
def test_an_unavailable_image_processor_needs_a_setting(data, monkeypatch):
    def find_file(name, file):
        requests.append(name)
        raise ConfigError("the hub is unreachable")

    requests = []
    monkeypatch.setattr("mpidl.models.pretrained.hub.find_file", find_file)
    monkeypatch.setattr(normalization, "find_pretrained_names", lambda module: ["owner/model"])
    arguments = (
        SimpleNamespace(spec=SimpleNamespace(features=[FieldSpec("image", (4, 4, 3))])),
        {"image": SimpleNamespace(dtype="uint8")},
        build_config({"data": {"train": "data", **data}}, "test"),
        SimpleNamespace(layers=[SimpleNamespace(module=object())]),
    )
    if data:
        normalization.require_pretrained_normalization(*arguments)
        assert not requests
    else:
        with raises(ConfigError, setting="data.normalize", match="owner/model"):
            normalization.require_pretrained_normalization(*arguments)
