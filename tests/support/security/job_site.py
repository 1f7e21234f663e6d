"""A site and keys for jobs with encrypted channels."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.unit.security.site import Site, make_site

pytest.importorskip("cryptography")
CHANNEL = ["security.channel.name=tls-like", "security.channel.scope=all"]


@pytest.fixture(scope="module")
def job_site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with pytest.MonkeyPatch.context() as patch:
        site = make_site(tmp_path_factory.mktemp("site"), patch)
        site.job("j1")
        yield site


@pytest.fixture
def keys(job_site: Site) -> dict[str, str]:
    """The environment of a job with a certificate."""
    return {
        "MPIDL_KEYS": str(job_site.folder / "keys"),
        "MPIDL_SITE": str(job_site.folder / "site"),
        "MPIDL_JOB_CERTIFICATE": str(job_site.keys("j1")),
    }
