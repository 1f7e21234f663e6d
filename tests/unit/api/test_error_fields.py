"""Structured errors and messages work wherever plain errors and strings do."""

import copy
import pickle

import msgspec
import numpy as np
import pytest

from mpidl.api.rendering import python_errors, render_note
from mpidl.base.messages import MessageText, Option
from mpidl.checkpoint.file.loader import _reporting_untrusted
from mpidl.comm import objects
from mpidl.data.sources.source import source_from_arrays
from mpidl.errors import DataError, MpidlError, SecurityError
from mpidl.importers.common.series.windows import _with_past
from mpidl.serving.protocol.errors import ServingError
from tests.support.raising import raises

MESSAGE = MessageText("add ", Option("--missing", "mean"))


class FourArgumentError(MpidlError):
    """A custom error with the constructor of releases 0.1.0 to 0.4.0."""

    def __init__(self, what, *, where="", remedy="", agreed=False):
        super().__init__(what, where=where, remedy=remedy, agreed=agreed)


def send(error):
    record = objects.ErrorRecord.of(error)
    return objects.unpack(objects.pack(record), objects.ErrorRecord).error()


COPIES = pytest.mark.parametrize(
    "duplicate",
    [MpidlError.replace, send, copy.deepcopy, lambda error: pickle.loads(pickle.dumps(error))],
    ids=["replace", "send", "deepcopy", "pickle"],
)


@COPIES
def test_an_assigned_location_survives_copying(duplicate):
    error = DataError("wrong", file="a.csv").with_rank(1)
    error.where = "sample 7"
    assert duplicate(error).where == "sample 7"


@COPIES
def test_a_custom_constructor_need_not_accept_the_fields(duplicate):
    error = duplicate(FourArgumentError("wrong", where="a.csv").replace(column="age"))
    assert (type(error), error.where, error.column) == (FourArgumentError, "a.csv", "age")


@COPIES
def test_references_and_rank_survive_copying(duplicate):
    error = duplicate(DataError(MESSAGE, file="a.csv", remedy=MESSAGE).with_rank(1))
    assert error.what.parts == error.remedy.parts == MESSAGE.parts
    assert error.where == "rank 1, a.csv"


def test_a_message_can_be_sent_to_ranks_and_clients():
    assert objects.unpack(objects.pack([MESSAGE]), list[str]) == [MESSAGE]
    assert msgspec.json.decode(msgspec.json.encode(ServingError(MESSAGE).text)) == MESSAGE


def test_a_rejected_checkpoint_does_not_name_the_only_rank():
    with (
        raises(SecurityError, where="a.h5"),
        python_errors(single_rank=True),
        _reporting_untrusted(),
    ):
        raise SecurityError("untrusted", file="a.h5").with_rank(0)


def test_the_note_on_past_labels_names_no_option_in_python():
    source = source_from_arrays({"x": np.zeros((4, 2)), "y": np.zeros(4)}, "a").with_metadata(
        {"y": {"role": "label"}}
    )
    note = _with_past(source, ["y"]).notes[-1]
    assert "--label" in note and "--label" not in render_note(note)
