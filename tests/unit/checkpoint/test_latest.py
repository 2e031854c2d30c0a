"""The news of a checkpoint that a program has saved by itself."""

import pytest

from runtime import MisuseError
from runtime.checkpoint.latest import make_notification


def test_a_notice_needs_a_path():
    assert make_notification(1, "/checkpoints", None, None).step == 1
    with pytest.raises(MisuseError, match="notify_checkpoint has no path"):
        make_notification(1, "", None, None)
