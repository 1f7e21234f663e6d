"""The page on saving, loading and differentiating a hand-built model."""

import re

import pytest

from tests.jobs.manual.pages import checks, shows

CHECK = """
assert abs(pressure - pascal[:2]).max() < 100
assert abs(jacobian[:, 0, [-1, 0]] - [50, -50]).max() < 8
assert np.allclose(gradient, np.einsum("no,noi->ni", 2 * (pressure - 1e5), jacobian), atol=1)
assert network.parameters.gradients.any()
"""


@pytest.mark.slow
@checks(
    "docs/reference/surrogates.md",
    load="load_model(",
    unroll="reversed(passes)",
    commands="mpidl predict",
)
@shows("docs/guide/mpi4py.md", "52 Pa/K")
@checks("docs/guide/mpi4py.md", save="Conv1D", slopes="slopes =")
def test_the_page(terminal, save, slopes, load, unroll, commands):
    pytest.importorskip("onnx")
    program = "\n".join(map(terminal.text, (save, slopes, load, unroll, CHECK)))
    (terminal.folder / "page.py").write_text(program)
    terminal.run("python page.py")
    assert float(re.search(r"rmse ([\d.]+)", terminal.run_pooled(commands))[1]) < 30
