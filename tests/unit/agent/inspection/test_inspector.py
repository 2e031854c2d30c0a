"""Sampling the workers takes a bounded share of the agent's time, however many they are."""

import os
from types import SimpleNamespace

import pytest

from runtime.agent.inspection import inspector
from runtime.agent.inspection.inspected import InspectedWorker
from runtime.diagnosis.activity import Sample
from runtime.job import Entry
from tests.support.worker_process import worker_spec

SAMPLE_COST_S = 0.125


class Host:
    """Owns workers whose samples are as costly as those of a thousand, in fake time."""

    def __init__(self, folder):
        self.folder = folder
        self.now = 100.0
        self.cpu_s = 0.0
        self.step = 1
        self.workers = []

    def add_worker(self, peer):
        spec = worker_spec(self.folder, Entry("script", "train.py"), peer=peer)
        self.workers.append(InspectedWorker(spec, os.getpid(), self.now))

    def list_inspected_workers(self):
        return self.workers

    def take_sample(self, worker):
        self.now += SAMPLE_COST_S
        self.cpu_s += SAMPLE_COST_S
        return Sample(at=self.now, step=self.step)


@pytest.fixture
def host(tmp_path, monkeypatch):
    host = Host(tmp_path)
    clocks = SimpleNamespace(monotonic=lambda: host.now, thread_time=lambda: host.cpu_s)
    monkeypatch.setattr(inspector, "time", clocks)
    monkeypatch.setattr(inspector, "_take_sample", host.take_sample)
    return host


def make_inspector(host):
    endpoint = SimpleNamespace(export=lambda name, handler: None)
    return inspector.HostInspector(endpoint, host)


def list_steps(host_inspector):
    return [activity.step for activity in host_inspector.list_activity()]


def test_frequent_questions_do_not_keep_the_agent_busy(host):
    host.add_worker("first")
    host_inspector = make_inspector(host)
    started_at = host.now
    for _ in range(1000):
        host_inspector.list_activity()
        host.now += 0.05
    assert host.cpu_s / (host.now - started_at) == pytest.approx(0.1, abs=0.01)


def test_a_pause_delays_only_the_news_of_known_workers(host):
    host.add_worker("first")
    host_inspector = make_inspector(host)
    assert list_steps(host_inspector) == [1]

    host.step = 2
    host.add_worker("second")
    assert list_steps(host_inspector) == [1, 2]

    host.now += 10 * SAMPLE_COST_S
    assert list_steps(host_inspector) == [2, 2]
