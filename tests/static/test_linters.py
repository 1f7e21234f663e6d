"""The static checks of the Makefile pass."""

import subprocess

import pytest

from tests.paths import ROOT


def check(target):
    subprocess.run(["make", "-o", "setup", target], cwd=ROOT, check=True)


@pytest.mark.core
def test_ruff_and_the_layers_of_imports():
    check("style")


@pytest.mark.timeout(1200)
def test_types():
    check("types")


@pytest.mark.timeout(600)
def test_the_manual_builds():
    check("docs")
