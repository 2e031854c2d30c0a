"""Write the values that JSON lacks in the forms that the manual names."""

import json
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID

import numpy as np
import pytest

from runtime.datasets.to_files.rows import encode_rows


@pytest.mark.parametrize(
    ("value", "written"),
    [
        (np.array([-np.inf, np.nan, 0.1]), [None, None, 0.1]),
        ({True: np.float32("inf"), None: time(9)}, {"true": None, "null": "09:00:00"}),
        (datetime(2024, 5, 1, 12), "2024-05-01T12:00:00"),
        (datetime(2024, 5, 1, 12, tzinfo=UTC), "2024-05-01T12:00:00Z"),
        (date(2024, 5, 1), "2024-05-01"),
        (timedelta(minutes=1, milliseconds=500), "PT60.5S"),
        (Decimal("1.50"), "1.50"),
        (UUID(int=1), "00000000-0000-0000-0000-000000000001"),
        (b"\xff\x00", "/wA="),
    ],
)
def test_a_value_without_a_form_in_json_is_converted(value, written):
    assert json.loads(encode_rows(0, {"value": value}))["value"] == written
