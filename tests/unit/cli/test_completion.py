"""Shells complete commands, options and choices."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from mpidl.cli.main import main


@pytest.mark.ci
@pytest.mark.parametrize(
    ("words", "found"),
    [
        ("mpidl re", {"report", "rewrap", "reproduce"}),
        ("mpidl predict --out", {"--out", "--output"}),
        ("mpidl quantize --mode wei", {"weight_only"}),
    ],
)
def test_bash_completes(
    words: str, found: set[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    pytest.importorskip("shtab")
    bash = shutil.which("bash") or pytest.skip("there is no bash")
    with pytest.raises(SystemExit):
        main(["--completion", "bash"])
    script = tmp_path / "completion.sh"
    script.write_text(capsys.readouterr().out)
    code = (
        f"source {script}; COMP_WORDS=({words}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1)); "
        'function="$(complete -p mpidl)"; function=${function#*-F }; ${function% *}; '
        'echo "${COMPREPLY[@]}"'
    )
    done = subprocess.run([bash, "-c", code], capture_output=True, text=True, check=True)
    assert found <= set(done.stdout.split()), done.stderr
