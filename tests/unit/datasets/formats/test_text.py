"""Where a line of plain text ends."""

STRAY = b"one\n two\r and a half\r\r\n \n\rthree\n"


def test_a_stray_carriage_return_stays_in_its_line(read):
    assert read(STRAY, "a.txt") == ["one", " two\r and a half", "three"]


def test_the_option_settles_it(read):
    assert read(STRAY, "a.txt", split_at_cr=True) == ["one", " two", " and a half", "three"]
    assert read(b"a\rb\rc\n", "a.txt", split_at_cr=False) == ["a\rb\rc"]


def test_a_line_feed_among_carriage_returns_ends_a_line(read):
    assert read(b"a\rb\rc\nd\r", "a.txt") == ["a", "b", "c", "d"]
