"""docs/reference/flags.md matches the commands' parsers."""

from __future__ import annotations

import argparse

import pytest

import flag_reference


def test_the_page_is_up_to_date() -> None:
    assert flag_reference.PAGE.read_text() == flag_reference.page(), "run python scripts/flag_reference.py"


@pytest.mark.parametrize("command", flag_reference.COMMANDS.values(), ids=flag_reference.COMMANDS)
def test_every_argument_has_help_text(command: flag_reference.Command) -> None:
    parser = flag_reference.parser_of(command.run)
    rows = flag_reference.arguments(parser)
    assert rows and all(row.meaning[0].isalnum() or row.meaning[0] == "`" for row in rows), rows
    for name, (_, does) in flag_reference.subcommands(parser).items():
        assert does, name


def test_the_default_comes_from_the_help_text_or_else_the_parser() -> None:
    def run(argv: list[str]) -> None:
        parser = argparse.ArgumentParser()
        parser.add_argument("--named", type=int, default=3, metavar="N", help="Some. Default: as many as fit.")
        parser.add_argument("--held", choices=["a", "b|c"], default="a", help="One of %(choices)s.")
        parser.add_argument("--switch", action="store_true", help="On.")
        parser.parse_args(argv)

    assert [tuple(row) for row in flag_reference.arguments(flag_reference.parser_of(run))] == [
        ("--named N", "as many as fit", "Some."),
        ("--held {a,b|c}", "a", "One of a, b|c."),
        ("--switch", "", "On."),
    ]


def test_a_flag_that_two_subcommands_share_is_listed_once() -> None:
    def run(argv: list[str]) -> None:
        parser = argparse.ArgumentParser()
        commands = parser.add_subparsers()
        for name, means in (("one", "The first."), ("two", "The second.")):
            command = commands.add_parser(name, help="Acts.")
            command.add_argument("--url", help="The server.")
            command.add_argument("--force", action="store_true", help=means)
        parser.parse_args(argv)

    assert [tuple(row) for row in flag_reference.arguments(flag_reference.parser_of(run))] == [
        ("--url URL", "", "The server."),
        ("--force", "", "`one`: The first."),
        ("--force", "", "`two`: The second."),
    ]
