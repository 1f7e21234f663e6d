"""Commands give programs what they have given before: exit statuses and the keys of --json."""

from __future__ import annotations

import pytest

from tests.interface import results


@pytest.mark.slow
@pytest.mark.timeout(600)  # on machines that do other things too
def test_exit_statuses_and_keys_are_those_of_before() -> None:
    stored = results.stored()
    for line, (status, keys), error in results.collect():
        before, known = stored[line] or (None, frozenset())
        assert status == before, f"mpidl {line}: exit status {status}, was {before}\n{error}"
        assert known <= keys, f"mpidl {line}: --json has no {', '.join(known - keys)} any more"


def test_every_command_has_a_line() -> None:
    from mpidl.cli.main import COMMANDS

    words = {word for line in results.stored() for word in line.split()}
    assert [name for name in COMMANDS if name not in words] == []
