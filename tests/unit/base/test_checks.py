"""Numbers as users give them."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
import torch

from runtime.base import checks
from runtime.base.checks import check_int, check_seconds
from runtime.errors import MisuseError


@pytest.mark.parametrize("value", [3, np.int64(3), np.uint8(3), torch.tensor(3)])
def test_whole_numbers_of_any_make_become_pythons_own(value: Any) -> None:
    found = check_int("size", value, 1)
    assert (found, type(found)) == (3, int)


@pytest.mark.parametrize("value", [0, -1, True, 3.0, "3", None])
def test_what_is_no_whole_number_is_refused_by_name(value: Any) -> None:
    with pytest.raises(MisuseError, match=r"size=.*: must be an integer of at least 1"):
        check_int("size", value, 1)


def test_seconds_of_any_make_and_for_ever() -> None:
    assert [check_seconds("timeout", value) for value in (0, 2, 0.5, np.float32(0.5))] == [
        0,
        2,
        0.5,
        0.5,
    ]
    assert type(check_seconds("timeout", np.float32(0.5))) is float
    for value in (None, math.inf, 2**31, 10**400):
        assert check_seconds("timeout", value) is None


@pytest.mark.parametrize("value", [0, -1, math.nan, True, "5", 1j])
def test_what_is_no_time_is_refused_by_name(value: Any) -> None:
    with pytest.raises(
        MisuseError, match=r"lease_s=.*: must be a positive number of seconds, or None"
    ):
        check_seconds("lease_s", value, above_0=True)


@pytest.mark.parametrize(
    ("text", "size"),
    [("0", 0), ("1024", 1024), ("8GB", 8 << 30), ("1.5GiB", 3 << 29), (" 150 mb", 150 << 20)],
)
def test_a_size_is_read_as_people_write_it(text, size):
    assert checks.parse_size(text) == size


def test_the_gigabytes_of_files_are_decimal():
    assert checks.parse_size("4.1GB", gb_is_decimal=True) == 4_100_000_000
    assert checks.parse_size("5GiB", gb_is_decimal=True) == 5 << 30


@pytest.mark.parametrize("text", ["", "much", "-1GB", "1,5GB", "1PB", "GB", "1iB", "١GB"])
def test_what_is_no_size_is_refused_with_examples(text):
    with pytest.raises(ValueError, match="8GB or 512MiB"):
        checks.parse_size(text)


@pytest.mark.parametrize("text", ["", "0", "9", "1.0", "--1", "١", "1_0", "1\n"])
def test_a_number_as_text_must_be_plain_and_within_its_bounds(text):
    assert checks.parse_int("8", 1, 8) == 8
    with pytest.raises(ValueError, match="at least 1 and at most 8"):
        checks.parse_int(text, 1, 8)


def test_a_choice_is_found_in_either_case():
    assert checks.check_choice("device", "gpu", ["CPU", "GPU", None]) == "GPU"
    assert checks.check_choice("device", None, ["CPU", "GPU", None]) is None
    with pytest.raises(MisuseError, match="device='tpu': choose from 'CPU', 'GPU'"):
        checks.check_choice("device", "tpu", ["CPU", "GPU"])
