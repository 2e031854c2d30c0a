"""Wrong options of actors are found where they are written."""

from typing import Any

import pytest

from runtime.as_ray.options import ACTOR_OPTIONS, check_options


def test_none_means_not_given_even_for_an_option_that_is_not_supported() -> None:
    given = {"num_gpus": 0.5, "name": None, "label_selector": None}
    assert check_options(given, ACTOR_OPTIONS, "an actor") == {"num_gpus": 0.5}


@pytest.mark.parametrize(
    ("given", "error", "message"),
    [
        ({"num_cpus": "1"}, TypeError, "num_cpus must be a number"),
        ({"num_cpus": -1}, ValueError, "cannot be negative"),
        ({"num_gpus": 1.5}, ValueError, "must be a whole number"),
        ({"resources": {"GPU": 1}}, ValueError, "write num_gpus="),
        ({"name": ""}, ValueError, "cannot be an empty text"),
        ({"lifetime": "forever"}, ValueError, "choose from 'detached'"),
        ({"max_concurrency": 0}, ValueError, "an integer of at least 1"),
        ({"max_restarts": -2}, ValueError, "an integer of at least -1"),
        ({"runtime_env": {"env_vars": {"RANK": 0}}}, TypeError, "texts as names and values"),
        ({"max_retries": 1}, ValueError, "the option 'max_retries' of an actor is not supported"),
    ],
)
def test_a_wrong_option_is_named(
    given: dict[str, Any], error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        check_options(given, ACTOR_OPTIONS, "an actor")
