"""Every setting that a release has accepted is still accepted, with each type of value."""

import pytest
from packaging.version import Version

from tests.promise.settings import find_error, read_accepted
from tests.promise.stored import RESULTS


@pytest.mark.parametrize("release", RESULTS)
def test_the_settings_of_a_release_parse(release, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    earlier = (read_accepted(other) for other in RESULTS if Version(other) < Version(release))
    cases = sorted(set(read_accepted(release)).difference(*earlier))
    failures = [f"{case}: {error}" for case in cases if (error := find_error(case))]
    assert cases and not failures, "\n".join(failures)
