"""What the callbacks report of a library's logs."""

from runtime.integrations import training


class RecordingWorker:
    """Keeps the last report, in place of a worker of a job."""

    def report(self, step, **metrics):
        self.step = step
        self.metrics = metrics


def test_loss_and_reward_come_first_and_the_other_metrics_keep_their_order(monkeypatch):
    worker = RecordingWorker()
    monkeypatch.setattr(training, "find_worker", lambda: worker)
    logs = {"num_tokens": 180, "loss": 0.0, "completions/mean_length": 6, "reward": -1.7}

    training.report_progress(3, logs)

    assert worker.step == 3
    assert worker.metrics == logs
    assert list(worker.metrics) == ["loss", "reward", "num_tokens", "completions/mean_length"]
