"""Tables of figures fit a terminal, and keep one line for each row in a pipe."""

from __future__ import annotations

import sys

import click
import pytest

from meshcache.cli import output

HEADINGS = ["name", *(f"column{number}" for number in range(18))]
FIGURES = [f"{number},000" for number in range(18)]


@pytest.mark.parametrize("columns", [60, 80, 100])
@pytest.mark.parametrize("name", ["users", "商品" * 9, "shop.views." * 12])
def test_every_figure_is_printed_within_the_terminal(
    capsys, monkeypatch, columns, name
):
    monkeypatch.setenv("COLUMNS", str(columns))
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    output.print_figures(HEADINGS, [[name, *FIGURES]])

    printed = click.unstyle(capsys.readouterr().out)
    assert max(map(output.cell_len, printed.splitlines())) <= columns
    assert [word for word in printed.split() if "," in word] == FIGURES


def test_a_pipe_gets_one_line_for_each_row(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    output.print_figures(HEADINGS, [["users", *FIGURES]])

    lines = capsys.readouterr().out.splitlines()
    assert [HEADINGS, ["users", *FIGURES]] == [line.split() for line in lines]
