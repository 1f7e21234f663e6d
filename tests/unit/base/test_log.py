"""The logger: labels, routing, muting, and independence of the root logger."""

import logging

from mpidl.base.log import logger, muted_warnings, route_messages, route_notes


def test_notices_go_to_stderr_once_and_not_to_the_root_logger(capsys, monkeypatch):
    records, handler = [], logging.Handler()
    handler.emit = records.append
    monkeypatch.setattr(logging.root, "handlers", [handler])
    logger.notice("100% slow")
    logger.error("broken", rank=3)
    assert capsys.readouterr() == ("", "mpidl: note: 100% slow\nmpidl: error on rank 3: broken\n")
    assert not records


def test_errors_are_printed_although_a_program_disables_logging(capsys, monkeypatch):
    monkeypatch.setattr(logging.getLogger("mpidl"), "disabled", True)
    monkeypatch.setattr(logging.root.manager, "disable", logging.CRITICAL)
    with muted_warnings():
        logger.warning("repeated")
        logger.error("broken")
    assert capsys.readouterr().err == "mpidl: error: broken\n"


def test_notes_go_to_the_innermost_block(capsys):
    lines, notes = [], []
    logger.info("dropped")
    with route_messages(lines.append):
        logger.info("first")
        with route_notes(notes.append):
            logger.info("second")
        with route_messages(None):
            logger.info("dropped")
        logger.status("third")
    assert (lines, notes) == (["note: first", "third"], ["second"])
    assert capsys.readouterr() == ("", "")
