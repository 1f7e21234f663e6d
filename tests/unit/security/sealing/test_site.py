"""Recipients of a site: its certificates decide."""

from __future__ import annotations

from pathlib import Path

import pytest

from mpidl.errors import SecurityError
from mpidl.security.sealing import keys as sealing_keys
from mpidl.storage.contents import write_sealed
from mpidl.storage.reading import read_bytes
from tests.unit.security.sealing.identities import make_identity
from tests.unit.security.site import Site, make_site


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Site:
    with pytest.MonkeyPatch.context() as patch:
        made = make_site(tmp_path_factory.mktemp("site"), patch)
        made.use(patch)
        made.issue("person", "alice")
    return made


@pytest.mark.ci
def test_people_of_the_site(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    site.use(monkeypatch)
    sealing_keys.forget()
    path = tmp_path / "file"
    write_sealed(path, b"content", sealing_keys.envelope_for(["alice"]))
    sealing_keys.forget()
    assert read_bytes(path) == b"content"
    monkeypatch.setenv("MPIDL_KEYS", str(tmp_path / "keys"))  # of somebody else of this site
    sealing_keys.forget()
    assert sealing_keys.find_recipient("alice").name == "alice"
    make_identity(tmp_path / "keys", "mallory")
    make_identity(tmp_path / "keys", "bob")
    for name in ("mallory", str(tmp_path / "keys" / "bob" / "sealing-certificate.pem")):
        with pytest.raises(SecurityError):
            sealing_keys.find_recipient(name)
    (tmp_path / "keys" / "mallory" / "sealing-certificate.pem").write_bytes(
        (site.keys("alice") / "sealing-certificate.pem").read_bytes()
    )
    with pytest.raises(SecurityError, match=r"alice.* mallory"):
        sealing_keys.find_recipient("mallory")
    sealing_keys.forget()
