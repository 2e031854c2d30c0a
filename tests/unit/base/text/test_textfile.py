"""Host files, env files and job files as people and Windows save them."""

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runtime.base.text.textfile import decode_text
from runtime.errors import ConfigError
from runtime.job_toml import job_from_toml
from runtime.launcher.command_line.envfile import parse_env_file
from runtime.plan.hosts import parse_hostfile, parse_hosts


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_encodings_and_line_ends_make_no_difference(encoding, end):
    def saved(text):
        return decode_text(f"# größer\n{text}  # é\n".replace("\n", end).encode(encoding), "f")

    assert parse_hostfile(saved("a slots=2\nb:3"), "f") == parse_hosts("a:2,b:3")
    assert parse_env_file(saved("A=1\nB='2'"), "f") == {"A": "1", "B": "2"}
    assert job_from_toml(saved("[roles.r]\nentry = 'm:f'\ntotal = 2")).roles["r"].total == 2


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("X=/x:$P", "/x:/p"),
        ('set X="${P}a"', "/pa"),
        ("X='$P'", "$P"),
        (r"X=\$P", "$P"),
        ("X=a:$X", "a:"),
        ("X=${NO:-d}", "d"),
        ("P=1\nX=$P", "1"),
        ("X=5$", "5$"),
        ("X= # none", ""),
        ("X=a#b", "a#b"),
    ],
)
def test_variables_in_an_env_file_are_replaced(line, value):
    assert parse_env_file(line, "f", {"P": "/p"})["X"] == value


@pytest.mark.parametrize(
    ("parse", "data", "words"),
    [
        (parse_hostfile, b"a\nb slots=2\nA", "A is named twice; first on line 1"),
        (parse_hostfile, b"a:8,b:8", "one host a line"),
        (parse_hostfile, b"a,#N/A", "N/A"),
        (parse_hostfile, b"::1 slots=2", "brackets"),
        (parse_hostfile, b"PK\x03\x04\0\0", "workbook"),
        (parse_hostfile, "a".encode("utf-16"), "f:1: not UTF-8"),
        (parse_env_file, b"\nA=caf\xe9", "f:2: not UTF-8"),
        (parse_env_file, b"A=pa$sword", "single quotes"),
        (parse_env_file, b"A=$(pwd)", "needs a shell"),
        (parse_env_file, "A=“x”".encode(), "straight"),
        (job_from_toml, b"driver = False\n", "not TOML.*driver = False"),
    ],
)
def test_what_cannot_be_read_says_what_to_write(parse, data, words):
    with pytest.raises(ConfigError, match=words):
        parse(decode_text(data, "f"), "f")


@given(st.binary() | st.text("aA1=$'\"{}[]:-,;#\\ \n@").map(str.encode))
def test_any_bytes_give_a_value_or_a_config_error(data):
    for parse in (parse_hostfile, parse_env_file, job_from_toml):
        with suppress(ConfigError):
            assert parse(decode_text(data, "f"), "f") is not None


def test_a_backslash_escapes_a_quote_only_inside_double_quotes():
    assert parse_env_file(r'X="a\"b"', "f") == {"X": 'a"b'}
    assert parse_env_file(r'X={"k": "a\"b"}', "f") == {"X": r'{"k": "a\"b"}'}


def test_a_list_of_paths_is_added_to_as_in_a_shell():
    text = "A=/x${A:+:${A}}\nB=/y${B:+:$B}"
    assert parse_env_file(text, "f", {"A": "/a"}) == {"A": "/x:/a", "B": "/y"}
