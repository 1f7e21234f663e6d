"""No test depends on the wording of a message."""

import pytest

from tests.paths import ROOT
from tests.static.prose import find_prose, report

PHRASE = "the file is not there"


def test_no_test_expects_a_phrase():
    assert report([ROOT / "tests"]) == []


@pytest.mark.parametrize(
    "source",
    [
        "def test():\n    raises(E, match='{}')",
        "def test():\n    assert '{}' in output",
        "def test():\n    assert error.what == '{}'",
        "def test():\n    for text in ['a', '{}']:\n        assert text not in output",
        "@mark.parametrize(('x', 'text'), [(1, '{}')])\ndef test(x, text):\n    raises(match=text)",
        "TEXT = '{}'\ndef test():\n    assert re.search(re.escape(TEXT), output)",
    ],
)
def test_phrases_are_found_and_terms_are_not(source):
    assert [text for _, text in find_prose(source.format(PHRASE))] == [PHRASE]
    assert find_prose(source.format("checksum of train.h5 --resume 12")) == []


def test_text_that_is_a_contract_can_be_marked():
    assert find_prose(f"def test():\n    assert '{PHRASE}' in text  # exact: a file format") == []
