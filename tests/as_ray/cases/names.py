"""Named and detached actors."""

import os

import pytest
import ray
from kit import is_name_free, wait_for_exit, wait_until

INIT = {"namespace": "home"}


@ray.remote
class Tag:
    def __init__(self, label=None):
        self.label = label

    def read(self):
        return self.label

    def pid(self):
        return os.getpid()

    def read_of(self, name):
        return ray.get(ray.get_actor(name).read.remote())

    def make_detached(self, name):
        made = Tag.options(name=name, lifetime="detached").remote("orphan")
        return ray.get(made.pid.remote())


def test_any_text_is_a_name_and_is_found_at_once_and_from_other_actors(own):
    name = "pool/Worker_0:1 (ü)"
    tag = own(Tag.options(name=name).remote("found"))
    assert ray.get_actor(name) == tag
    nameless = own(Tag.remote())
    assert ray.get(nameless.read_of.remote(name)) == "found"
    assert name in ray.util.list_named_actors()
    with pytest.raises(ValueError):
        ray.get_actor("nobody")

    def introduce(_):
        context = ray.get_runtime_context()
        return context.get_actor_name(), context.namespace

    assert ray.get(tag.__ray_call__.remote(introduce)) == (name, "home")
    assert ray.get(nameless.__ray_call__.remote(introduce)) == ("", "home")
    assert introduce(None) == (None, "home")


def test_a_taken_name_is_refused_at_once_unless_get_if_exists(own):
    own(Tag.options(name="taken", get_if_exists=True).remote("first"))
    with pytest.raises(ValueError):
        Tag.options(name="taken").remote("second")
    same = Tag.options(name="taken", get_if_exists=True).remote("third")
    assert ray.get(same.read.remote()) == "first"


def test_a_name_is_free_right_after_kill_and_old_handles_stay_dead(own):
    old = Tag.options(name="again").remote("old")
    ray.get(old.read.remote())
    ray.kill(old)
    new = own(Tag.options(name="again").remote("new"))
    assert ray.get(ray.get_actor("again").read.remote()) == "new"
    assert new != old
    with pytest.raises(ray.exceptions.RayActorError):
        ray.get(old.read.remote())


def test_namespaces_keep_equal_names_apart(own):
    own(Tag.options(name="twin").remote("at home"))
    own(Tag.options(name="twin", namespace="away").remote("away"))
    assert ray.get(ray.get_actor("twin").read.remote()) == "at home"
    assert ray.get(ray.get_actor("twin", namespace="away").read.remote()) == "away"
    listed = ray.util.list_named_actors(all_namespaces=True)
    assert {one["namespace"] for one in listed if one["name"] == "twin"} == {"home", "away"}


def test_a_detached_actor_outlives_its_maker_and_its_handles():
    maker = Tag.remote()
    pid, makers = ray.get([maker.make_detached.remote("orphan"), maker.pid.remote()])
    ray.kill(maker)
    wait_for_exit(makers)
    assert ray.get(ray.get_actor("orphan").pid.remote()) == pid
    ray.kill(ray.get_actor("orphan"))
    wait_for_exit(pid)
    wait_until(lambda: is_name_free("orphan"), "the name is free")
