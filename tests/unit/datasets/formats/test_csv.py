"""Quotes, names and line ends of csv and tsv: no row is lost without a word."""

import csv
import io
import random
from contextlib import nullcontext

import pandas as pd
import pytest

from runtime import DatasetError

SWALLOWING = b'text\tlabel\nfine\t0\n"it began\t1\ndull\t0\nof 15"\t0\n'


def texts(rows):
    return [row["text"] for row in rows]


def test_rows_that_quotes_join_are_refused(read):
    with pytest.raises(DatasetError, match=r"row 3: a quote joins all .* row 5"):
        read(SWALLOWING, "a.tsv")
    with pytest.raises(DatasetError, match=r"row 2: a quote joins all .* row 4"):
        read(b'text\n"it began\ndull\nof 15"\n', "a.tsv")


@pytest.mark.parametrize(
    ("rows", "is_told"),
    [
        (b'1,"it began\n2,dull\n3,of 15"\n', True),
        (b'good,fine\nbad,poor\ngood,"it began\nbad,of 15"\n', True),
        (b'1,"Hello\nThanks, Ann"\n2,"Hello\nThanks, Bob"\n', False),
        (b'good,"Hello\ngood, I said, good"\n', False),
    ],
)
def test_rows_joined_between_commas_are_told_from_prose(read, rows, is_told):
    with pytest.raises(DatasetError, match="a quote joins all") if is_told else nullcontext():
        read(b"label,text\n" + rows, "a.csv")


def test_the_option_quoting_settles_it(read):
    unquoted = read(SWALLOWING, "a.tsv", quoting=False)
    assert texts(unquoted) == ["fine", '"it began', "dull", 'of 15"']
    assert len(read(SWALLOWING, "a.tsv", quoting=True)) == 2


def test_a_quoted_text_of_several_lines_is_one_cell(read):
    rows = read(b'label\ttext\n1\t"a\n""b"""\n', "a.tsv")
    assert texts(rows) == ['a\n"b"']


def test_a_tsv_whose_quotes_break_the_rules_keeps_all_of_them(read):
    data = SWALLOWING + b'"Yes," he said\t1\n'
    rows = read(data, "a.tsv")
    assert texts(rows) == ["fine", '"it began', "dull", 'of 15"', '"Yes," he said']

    with pytest.raises(DatasetError, match=r"row 6: .*quoting=False"):
        read(data, "a.tsv", quoting=True)
    with pytest.raises(DatasetError, match=r"row 6: .*quoting=False"):
        read(data.replace(b"\t", b","), "a.csv")


@pytest.mark.parametrize(
    "data", [b"ham\tHi\nspam\tWin\nham\tBye\n", b"It rains.\tEs regnet.\na\tb\n"]
)
def test_the_first_row_is_the_header_unless_columns_are_given(read, data):
    assert len(read(data, "a.tsv", columns=["x", "y"])) == data.count(b"\n")
    assert len(read(data, "a.tsv")) == data.count(b"\n") - 1


def test_a_stray_carriage_return_ends_a_row(read):
    assert texts(read(b"text\none\ntwo\r and a half\n", "a.csv")) == ["one", "two", " and a half"]
    with pytest.raises(DatasetError, match=r"row 2: .*carriage return"):
        read(b"text,label\ntwo\r and a half,1\n", "a.csv")
    with pytest.raises(DatasetError, match=r"row 2: .*carriage return"):
        read(b"label,text\n1,two\r and a half\n", "a.csv")


def test_given_columns_follow_the_line_that_announces_the_delimiter(read):
    assert read(b"sep=;\n1;2\n", "a.csv", columns=["a", "b"]) == [{"a": "1", "b": "2"}]


CELLS = [
    "plain",
    "Well, yes, it is.",
    'He said "no"',
    '"',
    "SELECT name FROM users;",
    "BEGIN; COMMIT;",
    "for (i = 0; i < n; i++) {",
    "int f() {\n\tint a = 1;\n\tint b = 2;\n\treturn a + b;\n}",
    "| a | b |\n|---|---|\n| 1 | 2 |",
    "cat log | sort | uniq",
    "x;y;z\r\n1;2;3\r\n4;5;6",
    "x\ty\n1\t2\n3\t4",
    "x,y\n1,2\n3,4",
    "a = 1; b = 2\n" * 250,
    '{"k": [1, 2], "s": "a;b"}',
    "3,5",
    " größer ",
]


def write_with_csv(names, rows, delimiter, rule):
    file = io.StringIO()
    csv.writer(file, delimiter=delimiter, quoting=rule).writerows([names, *rows])
    return file.getvalue()


def write_with_pandas(names, rows, delimiter, rule):
    return pd.DataFrame(rows, columns=names).to_csv(sep=delimiter, quoting=rule, index=False)


@pytest.mark.parametrize("write", [write_with_csv, write_with_pandas])
@pytest.mark.parametrize("delimiter", ",;\t|")
def test_what_a_writer_has_written_is_read_back(read, write, delimiter):
    for seed in range(150):
        chance = random.Random(seed)
        names = ["text", "the answer", "id", "score (0-9)"][: chance.randint(1, 4)]
        # The cells of a column resemble each other, which is what misleads a count.
        kinds = [chance.sample(CELLS, chance.randint(1, 3)) for _ in names]
        kinds[1:] = [[*cells, ""] if chance.random() < 0.2 else cells for cells in kinds[1:]]
        rows = [list(map(chance.choice, kinds)) for _ in range(chance.choice([1, 2, 5, 30]))]
        rule = chance.choice([csv.QUOTE_MINIMAL, csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
        data = write(names, rows, delimiter, rule).encode()

        # A single column does not show its delimiter. It may first matter far into the file, and
        # unquoted "3,5" below a name is also a table below a title.
        is_ambiguous = data.count(b"\n") > 200 or "3,5" in kinds[0]
        is_hidden = len(names) == 1 and delimiter != "," and is_ambiguous
        options = {"delimiter": delimiter} if is_hidden else {}
        # Lines of a quoted cell that have the delimiter look like rows that a stray quote joins.
        if delimiter != "," and any("\n" in cell for cells in kinds for cell in cells):
            options["quoting"] = True
        expected = [dict(zip(names, row, strict=True)) for row in rows]
        try:
            samples = read(data, "a.csv", **options)
        except DatasetError as error:
            if len(names) > 1 or delimiter == "," or "delimiter=" not in str(error):
                raise
            samples = read(data, "a.csv", **options, delimiter=delimiter)
        assert samples == expected, seed


@pytest.mark.parametrize(
    ("data", "options", "first", "words"),
    [
        (b"Report\nname;age\nAnn;3\nAl;2\nBo;4;5\n", {}, {"Report": "name;age"}, "as one column"),
        (b"text\nso it is,1\nbye,0\n", {}, {"text": "so it is,1"}, "as one column"),
        (b"a,b|c\n", {"columns": ["x", "y"]}, {"x": "a,b", "y": "c"}, "delimiter=','"),
        (b"text\nhello,\nbye\n", {}, {"text": "hello,"}, "end of the row"),
        (b"END;\nGO;\n", {"columns": ["sql"]}, {"sql": "END;"}, "end of the row"),
    ],
)
def test_a_file_with_two_readings_needs_its_delimiter(read, data, options, first, words):
    with pytest.raises(DatasetError, match=words):
        read(data, "a.csv", **options)
    assert read(data, "a.csv", **options, delimiter="|")[0] == first


@pytest.mark.parametrize("data", [b"id,text\n1,so\n", b"id;text\n1;so\n"])
def test_one_name_does_not_make_one_column_of_a_table(read, data):
    with pytest.raises(DatasetError, match="has 2 cells"):
        read(data, "a.csv", columns=["text"])


@pytest.mark.parametrize("comment", [b"# exported on Monday", b"#v2", b"// note", b"Our data"])
def test_a_table_below_a_comment_is_not_taken_for_one_column(read, comment):
    with pytest.raises(DatasetError, match="does not look like a header"):
        read(comment + b"\nuser prompt, right answer\nAdd two, 5\nName a colour, red\n", "a.csv")


def test_numbers_can_name_columns(read):
    assert read(b"question,1,2\nWhy,so,no\n", "a.csv") == [
        {"question": "Why", "1": "so", "2": "no"}
    ]
    with pytest.raises(DatasetError, match="has numbers"):
        read(b"Why,1,2\nHow,3,4\n", "a.csv")

    data = b"city, 2020\nOslo,7\n"
    with pytest.raises(DatasetError, match=r"columns=\['city', '2020'\]"):
        read(data, "a.csv")
    assert read(data, "a.csv", columns=["city", "2020"]) == [{"city": "Oslo", "2020": "7"}]


@pytest.mark.parametrize(
    ("head", "is_told"),
    [
        (b"# exported on Monday, second run\nprompt,answer\n", True),
        (b"# by Ann, Bob\n# for SFT, RL\nprompt,answer\n", True),
        (b"# x, y\n1,2\n", False),
        (b"# prompt,answer\n", False),
        (b"#,answer\n", False),
    ],
)
def test_a_comment_as_wide_as_the_table_is_refused(read, head, is_told):
    with pytest.raises(DatasetError, match="looks like a comment") if is_told else nullcontext():
        read(head + b"hello,there\n", "a.csv")


@pytest.mark.parametrize(
    "data",
    [
        b"a,b\nx,y\n,\n\n,\nz,w\n",
        b"a\tb\nx\ty\n\t\nz\tw\n",
        b'a\nx\n""\nz\n',
        b'a,b\nx,y\nz,w\n"",""\n',
        b",\na,b\nx,y\n\n \nz,w\n",
        b"a\nx\n\n \nz\n",
    ],
)
def test_empty_rows_are_skipped(read, data):
    assert [sample["a"] for sample in read(data, "a.csv")] == ["x", "z"]


@pytest.mark.parametrize("write", [write_with_csv, write_with_pandas])
@pytest.mark.parametrize("delimiter", ",;\t|")
def test_empty_rows_can_be_kept(read, write, delimiter):
    for seed in range(30):
        chance = random.Random(seed)
        names = ["text", "answer", "id"][: chance.randint(1, 3)]
        rows = [chance.choices(["", "", " ", "\n", "so"], k=len(names)) for _ in range(6)]
        rule = chance.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
        data = write(names, rows, delimiter, rule).encode() + b"\n"
        expected = [dict(zip(names, row, strict=True)) for row in rows]
        assert read(data, "a.csv", keep_empty_rows=True) == expected, seed


@pytest.mark.parametrize("delimiter", [",", ";", "\t", "|"])
@pytest.mark.parametrize("header", ["id, label", '"id", label', "id,  label,"])
def test_spaces_after_delimiters_give_the_rows_of_the_clean_file(read, delimiter, header):
    data = f"{header}\n1, yes\n2, no\n".replace(",", delimiter).encode()
    assert read(data, "a.csv") == [{"id": "1", "label": "yes"}, {"id": "2", "label": "no"}]


def test_quotes_after_spaces_are_quotes(read):
    assert read(b'"id", "label"\n"1", " yes"\n', "a.csv") == [{"id": "1", "label": " yes"}]
    rows = read(b'id, text\n1, plain\n2, plain\n3, "yes, it is"\n', "a.csv")
    assert texts(rows) == ["plain", "plain", "yes, it is"]


@pytest.mark.parametrize("delimiter", ",;")
def test_a_tsv_with_another_delimiter_needs_its_option(read, delimiter):
    data = f"id{delimiter}text\n1{delimiter}so\n".encode()
    with pytest.raises(DatasetError, match=f"has no tab.*delimiter='{delimiter}'"):
        read(data, "a.tsv")
    assert read(data, "a.tsv", delimiter=delimiter) == [{"id": "1", "text": "so"}]
    assert len(read(data, "a.tsv", delimiter="\t")[0]) == 1
    assert texts(read(b"text\nso, it is\nbye\n", "a.tsv")) == ["so, it is", "bye"]


@pytest.mark.parametrize(
    "heading", [b"Our report\n\n", b'Our report\n""\n', b"# Our report\n", b"```csv\n"]
)
def test_a_heading_above_a_single_column_is_refused_unless_it_is_confirmed(read, heading):
    data = heading + b"text\none\ntwo\n"
    with pytest.raises(DatasetError, match=r"row 1: .*may be a title.*columns="):
        read(data, "a.csv")
    assert len(read(data, "a.csv", columns=[heading.decode().split("\n")[0]])) == 3


@pytest.mark.parametrize(
    ("data", "options"),
    [
        (b"id,label\n1, yes\n", {}),
        (b'id," label"\n1, yes\n', {}),
        (b"id, label,text\n1, yes, a\n", {}),
        (b"id, label\n1,yes\n", {}),
        (b"id, label\n1, yes\n", {"columns": ["id", "label"]}),
    ],
)
def test_spaces_that_are_meant_or_confirmed_are_accepted(read, data, options):
    assert len(read(data, "a.csv", **options)) == 1
