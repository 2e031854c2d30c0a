"""The turns of a worker's pdb console, and the words by which the prompt selects workers."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from runtime.commands.debug_session import is_selected, print_folded
from runtime.config import load_config
from runtime.errors import ConfigError
from runtime.status.debug_protocol import ConsoleQuery
from runtime.worker.debugger.pdb_console import PdbConsole, StopRequested
from tests.support.job import ROOT


def test_a_line_that_is_sent_again_is_taken_once():
    stops = []
    console = PdbConsole("", lambda: bool(stops))

    def wait_for_prompt():
        while (view := console.answer(ConsoleQuery())).state != "waiting":
            time.sleep(0.01)
        return view

    with ThreadPoolExecutor(1) as pool:
        console.write("here\n(Pdb) ")
        first_line = pool.submit(console.readline)
        view = wait_for_prompt()
        assert (view.output, view.prompt) == ("here\n", "(Pdb) ")
        query = ConsoleQuery(view.turn, view.offset, "n\n", "second")
        assert console.answer(query).command == "(Pdb) n\n"
        assert first_line.result() == "n\n"

        second_line = pool.submit(console.readline)
        wait_for_prompt()
        assert console.answer(query).state == "waiting"
        stops.append(True)
        assert isinstance(second_line.exception(), StopRequested)


def test_output_comes_in_whole_lines_and_is_limited():
    console = PdbConsole("", lambda: False)
    console.write("one\ntw")
    view = console.answer(ConsoleQuery())
    console.write("o \ud800\n")
    view_after = console.answer(ConsoleQuery(view.turn, view.offset))
    assert (view.output, view_after.output) == ("one\n", "two \\ud800\n")

    console.write("x\n" * 100_005)
    flooded = console.answer(ConsoleQuery(view.turn, view_after.offset))
    assert flooded.output == "(10 characters are left out)\n" + "x\n" * 100_000


@pytest.mark.parametrize(
    "word", ["all", "ref-a", "ref-a-12", "12", "3-12", "1,12", "ref-a-[1,10-13]", "ref-a-12,"]
)
def test_words_that_select_a_worker(word):
    assert is_selected("ref-a-12", [word], {})


@pytest.mark.parametrize("word", ["ref", "ref-a-1", "1", "0-11", "other-12", "other-[0-20]", "[]"])
def test_words_that_do_not(word):
    assert not is_selected("ref-a-12", [word], {})


@pytest.mark.parametrize("word", ["Judge", "first", "Judge.first", "Judge.first.7", "any:text"])
def test_an_actor_is_selected_by_the_names_that_stack_takes(word):
    aliases = {"Judge.first.7": "any:text"}
    assert is_selected("Judge.first.7-0", [word], aliases)
    assert not is_selected("Actor.second.8-0", [word], aliases)


def test_a_workers_text_does_not_drive_the_terminal(capsys):
    print_folded({"a-0": "\x1b]2;title\x07\r\n\tnaïve\n"})
    assert capsys.readouterr().out == "a-0:\n\\x1b]2;title\\x07\\r\n        naïve\n"


def test_a_wrong_value_of_the_variable_is_refused():
    with pytest.raises(ConfigError, match="RUNTIME_PDB='error': write 1 "):
        load_config("", "", {"RUNTIME_PDB": "error"})


def test_only_the_command_debug_sends_lines_to_workers():
    """The dashboard, which anybody with its token can read, has no way to the debugger."""
    senders = [
        path.relative_to(ROOT).as_posix()
        for path in ROOT.glob("runtime/**/*.py")
        if "DebugRequest" in path.read_text() and path.parent.name not in ("agent", "status")
    ]
    assert sorted(senders) == [
        "runtime/commands/debug_command.py",
        "runtime/commands/debug_session.py",
    ]
