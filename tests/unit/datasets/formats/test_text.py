"""Where a line of plain text ends."""

STRAY = b"one\n two\r and a half\r\r\n \n\rthree\n"


def test_a_stray_carriage_return_stays_in_its_line(read, caplog):
    assert read(STRAY, "a.txt") == ["one", " two\r and a half", "three"]
    assert "a.txt, row 2: has a carriage return" in caplog.text


def test_the_option_settles_it(read, caplog):
    assert read(STRAY, "a.txt", split_at_cr=True) == ["one", " two", " and a half", "three"]
    assert read(b"a\rb\rc\n", "a.txt", split_at_cr=False) == ["a\rb\rc"]
    assert not caplog.text


def test_a_line_feed_among_carriage_returns_is_told(read, caplog):
    assert read(b"a\rb\rc\nd\r", "a.txt") == ["a", "b", "c", "d"]
    assert "row 3: ends with a line feed" in caplog.text
