"""The check of checkpoints passes on what a save warns of."""

import logging

from runtime.check import tensors
from runtime.transport import staging


def test_the_warnings_of_a_save_are_returned(monkeypatch, caplog):
    checkpoint_logger = logging.getLogger("runtime.checkpoint")

    def save(device, path):
        checkpoint_logger.info("saved")
        staging.logger.warning("cannot pin %d MiB", 8)

    caplog.set_level(logging.INFO, checkpoint_logger.name)
    for logger in (checkpoint_logger, staging.logger):
        monkeypatch.setattr(logger, "handlers", [])  # The check leaves its handler there.
    monkeypatch.setattr(tensors, "_use_own_device", lambda: "cpu")
    monkeypatch.setattr(tensors, "_save_twice_and_compare", save)
    assert tensors.save_and_restore("saved") == {"device": "cpu", "warnings": ["cannot pin 8 MiB"]}
