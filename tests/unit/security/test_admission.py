"""Only signed data sets, checkpoints and weights are let in, and no run can weaken the site."""

from __future__ import annotations

import hashlib
import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from mpidl.cli.main import main
from mpidl.comm.context import init
from mpidl.config import Config, load_on_root
from mpidl.data import Reader
from mpidl.data.admission import DataAccess, check_opened, open_signed, verify_datasets
from mpidl.data.schema.manifest import NAME
from mpidl.errors import ConfigError, DataError, SecurityError
from mpidl.options import Place
from mpidl.security.signing.files import sign
from mpidl.security.signing.signer import load_signer
from mpidl.storage.settings import SecurityConfig, site_security
from tests.support.jobs.small_run import blobs, write
from tests.unit.security.certified import new_ec, write_key

pytestmark = pytest.mark.ci


@pytest.fixture
def key(tmp_path: Path) -> Path:
    return write_key(tmp_path / "k.pem", new_ec())


@pytest.fixture
def strict(tmp_path: Path, key: Path) -> SecurityConfig:
    return SecurityConfig(require_signatures=True, trusted=(str(tmp_path / "k.pub"),))


@pytest.fixture
def data(tmp_path: Path, key: Path) -> Path:
    write(tmp_path / "data", blobs(30, 0), 3)
    sign(tmp_path / "data", load_signer(str(key)))
    return tmp_path / "data"


def refused(data: Path, strict: SecurityConfig, words: str) -> None:
    with pytest.raises((SecurityError, DataError), match=words):
        open_signed(data, init(), strict, driver="posix")


def test_signed_data_are_let_in(data: Path, strict: SecurityConfig) -> None:
    with open_signed(data, init(), strict, driver="posix") as reader:
        assert len(reader) == 30
        reader.read([(0, 11)])
        names = [shard.file for shard in reader.manifest.shards]
        assert reader.files_read == names[:2]


def test_changed_data_are_not(data: Path, strict: SecurityConfig) -> None:
    shard = sorted(data.glob("*.h5"))[1]
    content = shard.read_bytes()
    shard.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
    refused(data, strict, "damaged.*SHA-256")
    # nor with a manifest that fits, nor with another signature file
    tree = json.loads((data / NAME).read_text())
    tree["shards"][1]["sha256"] = hashlib.sha256(shard.read_bytes()).hexdigest()
    (data / NAME).write_text(json.dumps(tree))
    refused(data, strict, "changed since")
    sign(data, load_signer(str(write_key(data.parent / "eve.pem", new_ec()))))
    refused(data, strict, "not trusted")
    (data / "model.sig").unlink()
    refused(data, strict, "not signed")


def test_a_signature_that_does_not_cover_all(
    data: Path, key: Path, strict: SecurityConfig, tmp_path: Path
) -> None:
    shard = sorted(data.glob("*.h5"))[1]
    shard.rename(tmp_path / "aside")
    sign(data, load_signer(str(key)))
    (tmp_path / "aside").rename(shard)
    refused(data, strict, f"cover {shard.name}")
    sign(data / NAME, load_signer(str(key)), data / "model.sig")
    refused(data, strict, f"no SHA-256 of {NAME}")


def test_replaced_between_verification_and_use(
    data: Path, strict: SecurityConfig, tmp_path: Path
) -> None:
    context = init()
    access = DataAccess.of(strict)
    signed = verify_datasets(access, [str(data)], context, verify=True)
    good = (data / NAME).read_text()
    (data / NAME).write_text(good.replace('"samples": 30', '"samples":  30'))
    (data / "manifest.sha256").unlink()
    with Reader(data) as reader, pytest.raises(SecurityError, match="was replaced"):
        check_opened(reader, signed, context)
    (data / NAME).write_text(good)
    with Reader(data) as reader:
        check_opened(reader, signed, context)
    with pytest.raises(ConfigError, match=r"data\.verify"):
        verify_datasets(access, [str(data)], context, verify=False)


def test_files_in_place_need_checksums(
    tmp_path: Path, data: Path, key: Path, strict: SecurityConfig
) -> None:
    foreign = shutil.copytree(data, tmp_path / "foreign", ignore=shutil.ignore_patterns("*.json"))
    cases = [(foreign, [], "no SHA-256"), (foreign, ["--checksum"], ""), (data, [], "")]
    for number, (source, options, words) in enumerate(cases):  # own shards bring their checksums
        files = [str(path) for path in sorted(source.glob("*.h5"))]
        out = tmp_path / f"index{number}"
        assert main(["index", *files, "--out", str(out), "--label", "label", *options]) == 0
        sign(out, load_signer(str(key)))
        if words:
            refused(out, strict, words)
        else:
            open_signed(out, init(), strict, driver="posix").close()
            content = bytearray(Path(files[0]).read_bytes())
            content[-1] ^= 1
            Path(files[0]).write_bytes(content)
            refused(out, strict, "SHA-256")


def test_what_a_run_cannot_weaken(strict: SecurityConfig) -> None:
    tree = {"audit": {"folder": "logs"}, "identity": "site", "sign_checkpoints": True}
    site = SecurityConfig.read({**strict.to_tree(), **tree}, Place(("security",)))
    own = SecurityConfig(trusted=("eve.pub",), identity="ada")
    found = own.within(site)
    assert found.require_signatures and found.trusted == strict.trusted
    assert found.audit.folder == "logs" and found.sign_checkpoints and found.identity == "ada"
    stricter = SecurityConfig(require_signatures=True, trusted=("a.pub",))
    assert stricter.within(SecurityConfig()) == stricter


@pytest.mark.parametrize(
    ("own", "site", "found"),
    [
        ({}, {"scope": "all", "certificate": "job"}, ("all", "job", 1 << 20)),
        ({"scope": "all"}, {"rekey_records": 2048}, ("all", "", 2048)),
        ({"certificate": "mine"}, {"scope": "all", "certificate": "job"}, ("all", "mine", 1 << 20)),
        ({"scope": "all"}, None, ("all", "", 1 << 20)),
        (None, {}, ("nodes", "", 1 << 20)),
    ],
)
def test_ranks_are_encrypted_no_less_than_the_site_says(
    own: dict[str, Any] | None, site: dict[str, Any] | None, found: tuple[str, str, int]
) -> None:
    both = [
        SecurityConfig.read({} if one is None else {"channel": {"name": "tls-like"} | one}, Place())
        for one in (own, site)
    ]
    channel = both[0].within(both[1]).channel
    assert channel.name == "tls-like" and tuple(channel.options.to_tree().values()) == found


def run_within(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, site: str, run: str = "") -> Config:
    """The configuration of a run as `mpidl train` reads it where a site has settings."""
    (tmp_path / "site.toml").write_text(f"[security]\n{site}\n")
    (tmp_path / "run.toml").write_text(f'data.train = "x"\n{run}\n')
    monkeypatch.setenv("MPIDL_SECURITY", str(tmp_path / "site.toml"))
    monkeypatch.chdir(tmp_path)
    opened: list[Any] = []
    monkeypatch.setattr("mpidl.config.load.open_channel", lambda _, one, agreed: opened.append(one))
    config, _ = load_on_root(init(), tmp_path / "run.toml", [])
    assert opened == [config.security.channel]
    return config


def test_the_settings_of_a_site_hold_before_a_run_begins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = run_within(tmp_path, monkeypatch, 'channel = "tls-like"')
    assert config.security.channel.name == "tls-like"
    own = 'security.seal_for = ["zoe", "bob"]'
    config = run_within(tmp_path, monkeypatch, 'seal_for = ["bob", "ada"]', own)
    assert config.security.seal_for == ("zoe", "bob", "ada")
    with pytest.raises(ConfigError, match="encrypted") as caught:
        run_within(tmp_path, monkeypatch, 'seal_for = ["bob"]', "checkpoint.memory_steps = 5")
    assert "MPIDL_SECURITY" in caught.value.where


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[security]\nrequire_signatures = true\n",
        "[security]\nrequire_signature = true\n",
        "[security]\n[other]\n",
        "security = 1\n",
        "[security\n",
        "\xff",
    ],
)
def test_settings_of_a_site_that_are_refused(
    text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "s.toml").write_bytes(text.encode("latin-1"))
    monkeypatch.setenv("MPIDL_SECURITY", str(tmp_path / "s.toml"))
    with pytest.raises(ConfigError):
        site_security()
    monkeypatch.setenv("MPIDL_SECURITY", str(tmp_path / "none.toml"))
    with pytest.raises(ConfigError, match=r"none\.toml"):
        site_security()


def test_weights_have_to_be_signed(tmp_path: Path, key: Path, strict: SecurityConfig) -> None:
    access = DataAccess.of(strict)
    (tmp_path / "w.safetensors").write_bytes(b"1")
    with pytest.raises(SecurityError, match="not signed"), access.file(tmp_path / "w.safetensors"):
        raise AssertionError("used before it was verified")
    sign(tmp_path / "w.safetensors", load_signer(str(key)))
    with access.file(tmp_path / "w.safetensors"):
        pass
    with DataAccess().file(tmp_path / "any"):
        pass


@pytest.mark.slow
def test_without_the_section_nothing_is_loaded() -> None:
    code = (
        "import sys, mpidl.cli.main, mpidl.train.trainer, mpidl.inference.jobs.job\n"
        "import mpidl.serving.run\n"
        "import mpidl.cli.sign, mpidl.cli.verify, mpidl.cli.audit, mpidl.cli.keys\n"
        "late = ('cryptography', 'mpidl.security.audit.log', 'mpidl.security.audit.folder', "
        "'mpidl.security.signing.signer', 'mpidl.security.signing.trusted')\n"
        "loaded = [module for module in sys.modules if module.startswith(late)]\n"
        "assert not loaded, loaded"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
