"""Pieces of log files become whole lines again."""

from __future__ import annotations

import json
from pathlib import Path

from runtime.processes.stdio.ptys import TerminalSize
from runtime.status.logfiles import LogPiece, LogQuery, read
from runtime.status.logprint import LogPrinter


def piece(data: bytes, rank: int = 0, attempt: int = 0, stream: str = "stdout") -> LogPiece:
    return LogPiece("t", rank, attempt, stream, data)


def test_lines_are_whole_whatever_the_pieces_are() -> None:
    out: list[bytes] = []
    printer = LogPrinter(out.append)
    printer.show("h1", piece(b"one\ntw"))
    printer.show("h1", piece(b"other\n", rank=1))
    printer.show("h1", piece(b"o\n"))
    printer.show("h1", piece(b"rest"))
    printer.end()
    assert b"".join(out) == b"[t 0] one\n[t 1] other\n[t 0] two\n[t 0] rest\n"


def test_a_line_without_an_end_stands_before_the_next_attempt() -> None:
    out: list[bytes] = []
    printer = LogPrinter(out.append, several_hosts=True)
    printer.show("h1", piece(b"broken off"))
    printer.show("h1", piece(b"again\n", attempt=1))
    assert b"".join(out) == b"[t 0 h1] broken off\n[t 0 h1] again\n"


def test_roles_differ_in_colour() -> None:
    out: list[bytes] = []
    printer = LogPrinter(out.append, colour=True)
    printer.show("", piece(b"a\n"))
    printer.show("", piece(b"b\n")._replace(role="e"))
    assert out == [b"\x1b[36m[t 0] \x1b[0ma\n", b"\x1b[35m[e 0] \x1b[0mb\n"]


def test_as_json_each_line_is_a_document() -> None:
    out: list[bytes] = []
    printer = LogPrinter(out.append, as_json=True)
    printer.show("h1", piece(b"a\n\xff\nhalf", attempt=2, stream="stderr"))
    printer.end()
    lines = [json.loads(line) for line in out]
    assert [line.pop("line") for line in lines] == ["a", "\\xff", "half"]
    assert lines[0] == {"host": "h1", "role": "t", "rank": 0, "attempt": 2, "stream": "stderr"}


def test_on_a_terminal_the_bars_of_a_running_job_are_drawn_in_place(
    tmp_path: Path,
) -> None:
    folder = tmp_path / "attempt_0" / "t" / "0"
    folder.mkdir(parents=True)
    (folder / "stderr.log").write_bytes(b"note\n")
    (folder / "stderr.bars").write_bytes(b"20%\n")
    query = LogQuery(streams=("stderr", "stderr.bars"))
    out: list[bytes] = []
    printer = LogPrinter(out.append, measure_terminal=TerminalSize)

    batch = read(str(tmp_path), query)
    for each in batch.pieces:
        printer.show("", each)
    lines, bars = out
    assert lines == b"[t 0] note\n"
    assert b"[t 0] 20%" in bars
    assert b"\n" not in bars

    assert read(str(tmp_path), query, batch.positions).pieces == []
    (folder / "stderr.bars").unlink()
    ended_bars = read(str(tmp_path), query, batch.positions).pieces
    assert ended_bars == [piece(b"", stream="stderr.bars")]


def test_without_a_terminal_a_running_bar_is_printed_once_and_an_ended_one_is_not() -> None:
    out: list[bytes] = []
    printer = LogPrinter(out.append)
    for data, stream in [(b"10%", "stderr"), (b"20%", "stderr"), (b"1/2", "stdout")]:
        printer.show("", piece(data + b"\n", stream=f"{stream}.bars"))
    printer.show("", piece(b"2/2\n", stream="stdout"))
    printer.show("", piece(b"", stream="stdout.bars"))
    assert printer.end()
    assert out == [b"[t 0] 2/2\n", b"[t 0] 20% [in progress]\n"]
