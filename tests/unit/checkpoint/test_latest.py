"""The news of a checkpoint that a program has saved by itself."""

from runtime.checkpoint.latest import make_notification


def test_a_notice_without_a_path_is_warned_of(caplog):
    make_notification(1, "/checkpoints", None, None)
    assert caplog.messages == []
    assert make_notification(1, "", None, None).step == 1
    assert "notify_checkpoint has no path" in caplog.text
