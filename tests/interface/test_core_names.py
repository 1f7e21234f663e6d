"""The core is at hand after `import mpidl`."""

import builtins
import re
import subprocess
import sys
from pathlib import Path

from mpidl import optim
from tests.interface.declared import table

PROGRAM = """
import sys, mpidl
assert "numpy" not in sys.modules and "mpi4py" not in sys.modules
for name in "init data collectives nn optim fleet save_model load_model errors".split():
    assert name in dir(mpidl) and getattr(mpidl, name)
"""


def test_the_core_is_imported_on_first_use():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)


def test_the_errors_on_the_api_pages_are_public():
    pages = Path(__file__).parents[2].glob("docs/reference/api/*.md")
    named = {name for page in pages for name in re.findall(r"\b[A-Z]\w+Error\b", page.read_text())}
    assert "ConfigError" in named
    assert not named.difference(dir(builtins), *table("documented").values())


def test_the_optimizers_of_the_settings_are_public():
    for name in optim.OPTIMIZERS:
        assert optim.OPTIMIZERS[name].__name__ in table("documented")["mpidl.optim"]
