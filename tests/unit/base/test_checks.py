"""Numbers as users give them."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
import torch

from runtime.base.checks import check_int, check_seconds
from runtime.errors import MisuseError


@pytest.mark.parametrize("value", [3, np.int64(3), np.uint8(3), torch.tensor(3)])
def test_whole_numbers_of_any_make_become_pythons_own(value: Any) -> None:
    found = check_int("size", value, 1)
    assert (found, type(found)) == (3, int)


@pytest.mark.parametrize("value", [0, -1, True, 3.0, "3", None])
def test_what_is_no_whole_number_is_refused_by_name(value: Any) -> None:
    with pytest.raises(MisuseError, match=r"size=.*: allowed are whole numbers from 1 on"):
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
    with pytest.raises(MisuseError, match=r"lease_s=.*: allowed are seconds above 0, or None"):
        check_seconds("lease_s", value, above_0=True)
