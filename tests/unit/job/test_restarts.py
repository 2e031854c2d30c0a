"""What a job says about restarts, and the policies that follow for roles that restart together."""

import pytest

from runtime import JobBuilder
from runtime.errors import ConfigError
from runtime.job.restarts import resolve_restart
from runtime.job_toml import job_from_toml


def read_job(driver="false", **restarts):
    """Return a job with the roles a, b and c, which have these `restart` tables."""
    text = ""
    for name in "abc":
        text += f'[roles.{name}]\nentry = "{name}.py"\ndriver = {driver}\n'
        if name in restarts:
            text += f"restart = {{ {restarts[name]} }}\n"
    return job_from_toml(text)


def resolve(job):
    return [resolve_restart(job, role) for role in job.roles.values()]


def test_partners_are_linked_in_both_directions_and_through_others():
    restarts = resolve(read_job(a='together_with = ["b"]', c='together_with = "b"'))
    assert ["".join(sorted(each.together_with)) for each in restarts] == ["bc", "ac", "ab"]
    assert {(each.policy, each.max) for each in restarts} == {("gang", 3)}


def test_a_partner_without_a_max_takes_the_largest():
    job = read_job(a='max = 9, together_with = ["b", "c"]', c="max = 0")
    assert [each.max for each in resolve(job)] == [9, 9, 0]


@pytest.mark.parametrize(
    ("driver", "limit", "earns"),
    [("false", "", True), ("true", "", False), ("false", "max=3,", False)],
)
def test_partners_earn_restarts_only_without_a_driver_and_a_max(driver, limit, earns):
    job = read_job(driver, a=f'{limit} together_with = ["b"]')
    assert [each.has_default_max for each in resolve(job)] == [earns, earns, True]


def test_a_written_job_keeps_its_partners_and_gains_no_max():
    job = read_job(a='together_with = ["b"]', c="max = 3")
    again = job_from_toml(job.to_toml())
    assert again == job
    assert [role.restart.has_default_max for role in again.roles.values()] == [True, True, False]


def test_the_builder_sets_only_what_it_is_given():
    builder = JobBuilder().role("a").run("a.py").restart()
    builder.role("b").run("b.py").restart(together_with=["a"]).restart(5)
    a, b = (role.restart for role in builder.build().roles.values())
    assert (a.max, a.has_default_max) == (3, True)
    assert (b.max, b.has_default_max, b.together_with) == (5, False, ("a",))


@pytest.mark.parametrize(
    ("restarts", "problem"),
    [
        ({"a": 'together_with = ["d"]'}, "no role is called 'd'.*the roles are a, b, c"),
        ({"a": 'together_with = ["a"]'}, "name only other roles"),
        ({"a": "together_with = true"}, "must be a list of names"),
        ({"a": 'together_with = "b"', "b": 'policy = "never"'}, "a and b cannot restart with"),
        ({"a": 'together_with = "b", policy = "never"'}, "a and b cannot restart with"),
    ],
)
def test_wrong_partners_are_refused(restarts, problem):
    with pytest.raises(ConfigError, match=f"roles.a.restart.together_with.*{problem}"):
        read_job(**restarts)
