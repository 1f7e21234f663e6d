"""Files of a path, of a folder, or of a model on the hub."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from mpidl.errors import ConfigError, SecurityError
from mpidl.models.pretrained.folder import open_folder
from mpidl.models.pretrained.hub import find_file

FILE = "model.safetensors"
FRESH_PROCESS = """
from mpidl.errors import ConfigError
from mpidl.models.pretrained.hub import find_file

print(find_file("owner/model", "model.safetensors", beside="config.json").read_text())
try:
    find_file("owner/other", "model.safetensors")
except ConfigError as error:
    print(error.where)
"""


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[tuple[str, str]]:
    """What is fetched from a hub that has one model."""
    hub = pytest.importorskip("huggingface_hub")
    fetched = []

    def list_files(name: str, **options: Any) -> Any:
        if name != "owner/model":
            raise OSError("no connection\n\nand more lines")
        return SimpleNamespace(siblings=[SimpleNamespace(rfilename=FILE)])

    def download(name: str, file: str, revision: str | None) -> str:
        fetched.append((name, file))
        (tmp_path / "cache").mkdir()
        (tmp_path / "cache" / file).touch()
        return str(tmp_path / "cache" / file)

    monkeypatch.setattr(hub, "model_info", list_files)
    monkeypatch.setattr(hub, "hf_hub_download", download)
    monkeypatch.setattr(
        "mpidl.models.pretrained.hub._listing", lambda snapshot, place: tmp_path / "listing"
    )
    monkeypatch.chdir(tmp_path)
    return fetched


def test_paths_win_over_the_hub(asked: list[Any], tmp_path: Path) -> None:
    folder = tmp_path / "owner" / "model"
    assert find_file("owner/model", FILE) == tmp_path / "cache" / FILE
    folder.mkdir(parents=True)
    assert find_file("owner/model", FILE) == Path("owner/model", FILE)
    for path in (folder, "a/b/c", "~/x", "/a/b", "missing/w.safetensors", "w"):
        find_file(path, FILE)
    assert asked == [("owner/model", FILE)]


def test_a_name_that_is_nowhere(asked: list[Any]) -> None:
    with pytest.raises(ConfigError, match="no connection") as caught:
        find_file("owner/other", FILE)
    assert "login node" in str(caught.value.remedy)


class MockHub:
    """Serves the commits of "owner/model" into a cache of huggingface_hub's layout."""

    def __init__(self, cache: Path, revisions: dict[str, dict[str, str]]) -> None:
        self.cache, self.requests, self.is_up = cache / "models--owner--model", list[str](), True
        self.commits = {name: str(number) * 40 for number, name in enumerate(revisions)}
        self.files = {self.commits[name]: files for name, files in revisions.items()}

    def _resolve(self, request: str, revision: str | None) -> str:
        self.requests.append(request)
        if not self.is_up:
            raise TimeoutError
        return self.commits.get(revision or "main", revision or "")

    def model_info(self, name: str, revision: str | None, timeout: float) -> Any:
        files = self.files[self._resolve("list", revision)]
        return SimpleNamespace(siblings=[SimpleNamespace(rfilename=file) for file in files])

    def hf_hub_download(self, name: str, file: str, revision: str | None) -> str:
        commit = self._resolve(file, revision)
        path = self.cache / "snapshots" / commit / file
        reference = self.cache / "refs" / (revision or "main")
        for target, text in ((path, self.files[commit][file]), (reference, commit)):
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_text(text)
        return str(path)


@pytest.mark.ci
def test_revisions_shards_and_a_lost_network(monkeypatch: Any, tmp_path: Path) -> None:
    library = pytest.importorskip("huggingface_hub")
    shards = {f"model-0000{n}-of-00002.safetensors": "" for n in (1, 2)}
    index = json.dumps({"weight_map": dict(zip("ab", shards, strict=True))})
    old = {"config.json": '{"layers": 1}', "pytorch_model.bin": "", "model.py": ""}
    new = old | shards | {"config.json": '{"layers": 2}', f"{FILE}.index.json": index}
    hub = MockHub(tmp_path, {"main": new | {"onnx/config.json": ""}, "v1": old})
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    for name in ("model_info", "hf_hub_download"):
        monkeypatch.setattr(library, name, getattr(hub, name))

    folder = open_folder("owner/model")
    assert (folder.config, folder.revision) == ({"layers": 2}, hub.commits["main"])
    assert set(hub.requests) == {"list", *new} - {"pytorch_model.bin", "model.py"}
    with pytest.raises(SecurityError):
        open_folder("owner/model@v1")
    assert "pytorch_model.bin" not in hub.requests
    assert open_folder("owner/model", "v1", allow_pickle=True).config == {"layers": 1}

    hub.requests, hub.is_up = [], False
    assert open_folder("owner/model") == folder and not hub.requests
    assert find_file("owner/model", FILE).name == f"{FILE}.index.json" and not hub.requests
    shutil.rmtree(hub.cache / ".mpidl")  # as if another program had filled the cache
    assert [open_folder("owner/model") for _ in range(2)] == [folder] * 2
    assert hub.requests == ["list"]


@pytest.mark.ci
def test_download_in_a_fresh_process(tmp_path: Path) -> None:
    """The package imports submodules lazily, and the mock above has already imported them."""
    pytest.importorskip("huggingface_hub")
    cached = tmp_path / "hub" / "models--owner--model"
    snapshot = cached / "snapshots" / ("0" * 40)
    snapshot.mkdir(parents=True)
    (snapshot / FILE).write_text("weights")
    (cached / "refs").mkdir()
    (cached / "refs" / "main").write_text(snapshot.name)
    offline = {"HF_HUB_OFFLINE": "1", "HF_HOME": str(tmp_path), "HF_HUB_CACHE": str(cached.parent)}
    process = subprocess.run(
        [sys.executable, "-c", FRESH_PROCESS],
        env=os.environ | offline,
        capture_output=True,
        text=True,
    )
    assert process.stdout.split() == ["weights", "owner/other"], process.stderr
