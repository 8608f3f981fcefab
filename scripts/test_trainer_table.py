"""Keeps the generated table in docs/reference/trainer.md current."""

import os

from trainer_table import PAGE, SOURCE, updated


def test_the_page_is_current() -> None:
    current = updated(PAGE.read_text(), SOURCE.read_text())
    if os.environ.get("ELASTIC_UPDATE_DOCS"):
        PAGE.write_text(current)
    assert PAGE.read_text() == current, (
        "docs/reference/trainer.md is out of date: run `python3 scripts/trainer_table.py`, "
        "or this test with ELASTIC_UPDATE_DOCS=1"
    )


def test_an_argument_without_a_topic_is_listed() -> None:
    source = SOURCE.read_text().replace('ARGUMENTS = """', 'ARGUMENTS = """ novelty')
    assert "`novelty`" in updated(PAGE.read_text(), source)
