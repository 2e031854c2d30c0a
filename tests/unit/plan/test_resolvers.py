"""A worker can register an OmegaConf resolver whose name has arrived with a config."""

import threading

import pytest
from omegaconf import OmegaConf
from omegaconf.basecontainer import BaseContainer

from runtime.plan.code import resolvers
from tests.support.by_value import dump, load


@pytest.fixture(autouse=True)
def _omegaconf_as_it_was(monkeypatch):
    monkeypatch.setattr(resolvers, "_received_resolvers", {})
    monkeypatch.setattr(BaseContainer, "_resolvers", dict(BaseContainer._resolvers))
    for name in ("has_resolver", "legacy_register_resolver"):
        monkeypatch.setattr(OmegaConf, name, vars(OmegaConf)[name])


@pytest.mark.filterwarnings("ignore:(?s).*deprecated")
@pytest.mark.parametrize(
    "way", ["register_resolver", "register_new_resolver", "legacy_register_resolver"]
)
def test_the_own_resolver_replaces_a_received_one_but_not_another_own(way):
    resolvers.make_node({"where": lambda *_: "program"}, dict, ())
    assert OmegaConf.create({"at": "${where:}"}).at == "program"

    register = getattr(OmegaConf, way)
    register("where", lambda: "worker")
    assert OmegaConf.create({"at": "${where:}"}).at == "worker"
    with pytest.raises((AssertionError, ValueError), match="already registered"):
        register("where", lambda: "again")


def test_a_config_travels_without_a_resolver_that_cannot_be_sent():
    lock = threading.Lock()
    BaseContainer._resolvers["locked"] = lambda *_: lock.locked()
    config = OmegaConf.create({"busy": "${locked:}", "rate": 0.1})
    arrived = OmegaConf.to_container(load(dump(config)))
    assert arrived == {"busy": "${locked:}", "rate": 0.1}
