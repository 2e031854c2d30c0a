"""Gradient compression that no model gets is named when the worker exits."""

import pytest

from runtime.base.user_program import ending
from runtime.cluster import compression


@pytest.mark.parametrize("is_used", [False, True])
def test_only_unused_compression_is_named(caplog, is_used):
    compression.expect_use()
    if is_used:
        compression.note_use()
    ending.run()
    assert ("has no effect" in caplog.text) != is_used
