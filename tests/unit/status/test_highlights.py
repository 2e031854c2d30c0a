"""The lines about weights, checkpoints and calls, which `status` and the page share."""

from runtime.control.summaries import CheckpointStatus, ReplicaStatus, WeightsStatus
from runtime.status import screens
from runtime.status.highlights import list_highlights
from runtime.status.records import JobStatus
from runtime.status.rollout_metrics import RolloutMetrics
from tests.support.simulated_job import make_worker


def test_status_shows_what_lags_most_first_and_keeps_text_as_text():
    replicas = (
        ReplicaStatus(("rollout-0",), 11, 0),
        ReplicaStatus(("rollout-1",), 11, 0),
        ReplicaStatus(("rollout-2",), 0, 11),
        ReplicaStatus(("rollout-3", "rollout-4"), None, None),
        ReplicaStatus(("rollout-5",), 12, None),
    )
    calls = [("rank", 0.0), ("score", 75.0), ("", None)]
    rewards = [
        make_worker("reward", rank, call=call, call_s=seconds)
        for rank, (call, seconds) in enumerate(calls)
    ]
    status = JobStatus("running", None, 0, {"reward": rewards, "idle": [make_worker("idle", 0)]})
    status = status._replace(
        weights=(WeightsStatus("policy", 11, replicas), WeightsStatus("critic", None, ())),
        checkpoints=(CheckpointStatus("trainer", 0, "/run\x1b[2J", 48.0),),
    )
    assert screens.format_status(status, 0.0).split("\n\n")[0].splitlines()[1:] == [
        "weights    'policy': version 11 is published",
        "           rollout-[3-4]: version unknown",
        "           rollout-5: version 12, lag unknown",
        "           rollout-2: version 0, lag 11",
        "           rollout-[0-1]: version 11, lag 0",
        "           'critic': no version is published",
        "checkpoint trainer: step 0, 48 s ago, in /run\\x1b[2J",
        "call       reward-1: score() for 1 min 15 s",
    ]
    assert screens.to_json_data(status)["weights"][0]["replicas"][2] == {
        "workers": ["rollout-2"],
        "version": 0,
        "lag": 11,
    }


def test_hundreds_of_engines_and_roles_take_a_few_lines():
    roles = {f"actor.{n}": [make_worker(f"actor.{n}", 0, call="f", call_s=n)] for n in range(500)}
    replicas = tuple(ReplicaStatus((f"rollout-{n}",), 500 - n, n) for n in range(500))
    status = JobStatus("running", None, 0, roles)._replace(
        weights=(WeightsStatus("policy", 500, replicas),),
        checkpoints=tuple(CheckpointStatus(role, 1, "", 9.0) for role in roles),
    )
    highlights = list_highlights(status)
    assert [len(lines) for lines in highlights.values()] == [6, 5, 5, 0, 0]
    assert highlights["weights"][1] == "rollout-499: version 1, lag 499"
    assert highlights["call"][0] == "actor.499-0: f() for 8 min 19 s"
    assert highlights["call"][-1].startswith("… 496 more")


def test_a_queues_drops_are_shown_with_its_owner():
    owner = make_worker("trainer", 0, queue_drops="6 of 18 items dropped from 'samples'")
    status = JobStatus("running", None, 0, {"trainer": [owner, make_worker("trainer", 1)]})
    lines = screens.format_status(status, 0.0).splitlines()
    assert "queue      trainer-0: 6 of 18 items dropped from 'samples'" in lines


def test_loops_over_rollouts_get_lines_of_their_own_and_leave_the_users_metrics_alone():
    metrics = {
        **RolloutMetrics(0, 0, 0, 0, 0, 0, 0, 0).name_values("evaluate"),
        **RolloutMetrics(24, 17, 75.0, 1.5, 2, 3, 10, 1, 4).name_values("play"),
        "rollouts/cut_off/in_flight": 1.0,
        "rollouts/reward": 0.5,
    }
    status = JobStatus(
        "running", None, 0, {"trainer": [make_worker("trainer", 0, metrics=metrics)]}
    )
    assert list_highlights(status)["rollouts"] == [
        "trainer-0: play(): 24 in flight, the oldest for 1 min 15 s (position 17); "
        "mean staleness 1.5, highest 2; 3 retried, 10 filtered, 1 skipped, 4 deferred",
        "trainer-0: evaluate(): 0 in flight; "
        "mean staleness 0.0, highest 0; 0 retried, 0 filtered, 0 skipped",
    ]
    screen = screens.format_status(status, 0.0)
    assert "rollouts/reward=0.5" in screen
    assert "in_flight" not in screen


def test_status_names_each_backend_once_and_gloo_first():
    backends = [("NCCL", ""), ("gloo", ""), ("gloo", "it failed"), ("gloo", "so did it"), ("", "")]
    engines = [
        make_worker("engine", rank, weights_backend=backend, gloo_reason=reason)
        for rank, (backend, reason) in enumerate(backends)
    ]
    assert list_highlights(JobStatus("running", None, 0, {"engine": engines}))["weights"] == [
        "engine-[1-3]: fetched by gloo, since it failed",
        "engine-0: fetched by NCCL",
    ]
