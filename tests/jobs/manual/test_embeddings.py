"""docs/reference/embeddings.md."""

import shutil

import pytest

from tests.jobs.helpers import require
from tests.jobs.manual.clone import shrink
from tests.jobs.manual.pages import checks
from tests.paths import ROOT

PAGE = "docs/reference/embeddings.md"


@pytest.mark.slow
@checks(PAGE, commands="examples/ratings")
def test_ratings_with_each_strategy(terminal, commands):
    require("torch")
    shutil.copytree(ROOT / "examples/ratings", terminal.folder / "examples/ratings")
    shrink(terminal, "ratings/make_data.py", ratings=3000)
    output = terminal.run_pooled(commands)
    assert output.count("done after") == 3 and "despite" not in output
    assert len((terminal.folder / "ratings.csv").read_text().splitlines()) == 301
