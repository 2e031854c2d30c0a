"""Quotes, names and line ends of csv and tsv: no row is lost without a word."""

import pytest

from runtime import DatasetError

SWALLOWING = b'text\tlabel\nfine\t0\n"it began\t1\ndull\t0\nof 15"\t0\n'


def texts(rows):
    return [row["text"] for row in rows]


def test_rows_that_quotes_join_are_told(read, caplog):
    assert len(read(SWALLOWING, "a.tsv")) == 2
    assert "a.tsv, row 3: a quote makes one sample of all lines up to row 5" in caplog.text


@pytest.mark.parametrize(
    ("rows", "is_told"),
    [
        (b'1,"it began\n2,dull\n3,of 15"\n', True),
        (b'good,fine\nbad,poor\ngood,"it began\nbad,of 15"\n', True),
        (b'1,"Hello\nThanks, Ann"\n2,"Hello\nThanks, Bob"\n', False),
        (b'good,"Hello\ngood, I said, good"\n', False),
    ],
)
def test_rows_joined_between_commas_are_told_from_prose(read, caplog, rows, is_told):
    read(b"label,text\n" + rows, "a.csv")
    assert ("a quote makes one sample" in caplog.text) == is_told


def test_the_option_quoting_settles_it(read, caplog):
    unquoted = read(SWALLOWING, "a.tsv", quoting=False)
    assert texts(unquoted) == ["fine", '"it began', "dull", 'of 15"']
    assert len(read(SWALLOWING, "a.tsv", quoting=True)) == 2
    assert not caplog.text


def test_a_quoted_text_of_several_lines_gets_no_warning(read, caplog):
    rows = read(b'label\ttext\n1\t"a\n""b"""\n', "a.tsv")
    assert texts(rows) == ['a\n"b"']
    assert not caplog.text


def test_a_tsv_whose_quotes_break_the_rules_keeps_all_of_them(read, caplog):
    data = SWALLOWING + b'"Yes," he said\t1\n'
    rows = read(data, "a.tsv")
    assert texts(rows) == ["fine", '"it began', "dull", 'of 15"', '"Yes," he said']
    (warning,) = caplog.messages
    assert "row 6: has a quote that csv does not allow" in warning

    with pytest.raises(DatasetError, match=r"row 6: .*quoting=False"):
        read(data, "a.tsv", quoting=True)
    with pytest.raises(DatasetError, match=r"row 6: .*quoting=False"):
        read(data.replace(b"\t", b","), "a.csv")


@pytest.mark.parametrize(
    "data", [b"ham\tHi\nspam\tWin\nham\tBye\n", b"It rains.\tEs regnet.\na\tb\n"]
)
def test_a_first_row_that_looks_like_a_sample_is_told(read, caplog, data):
    assert len(read(data, "a.tsv", columns=["x", "y"])) == data.count(b"\n")
    assert not caplog.text
    read(data, "a.tsv")
    assert "row 1: " in caplog.text
    assert "columns=[...]" in caplog.text


def test_a_stray_carriage_return_is_named(read, caplog):
    assert texts(read(b"text\none\ntwo\r and a half\n", "a.csv")) == ["one", "two", " and a half"]
    assert "row 3: has a carriage return" in caplog.text
    with pytest.raises(DatasetError, match=r"row 2: .*carriage return"):
        read(b"text,label\ntwo\r and a half,1\n", "a.csv")
    with pytest.raises(DatasetError, match=r"row 2: .*carriage return"):
        read(b"label,text\n1,two\r and a half\n", "a.csv")


def test_given_columns_follow_the_line_that_announces_the_delimiter(read):
    assert read(b"sep=;\n1;2\n", "a.csv", columns=["a", "b"]) == [{"a": "1", "b": "2"}]
