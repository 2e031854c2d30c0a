"""Another Python borrows the job's packages if it can load them, and else is told what to add."""

import sys

import pytest

from runtime.base import pythons, ray_path


@pytest.mark.parametrize(
    ("command", "added"),
    [
        ("uv -v run --frozen --extra vllm", ["python"]),
        ("env A=1 /opt/uv run --python /usr/bin/python3.11", ["python"]),
        ("uv run --python=/usr/bin/python3", ["python"]),
        ("uv run --frozen python3 -u", []),
        ("nsys profile python", []),
    ],
)
def test_uv_run_is_told_to_run_python(command, added):
    assert pythons.split_command(command) == [*command.split(), *added]


def test_only_the_same_version_borrows_and_its_own_packages_come_first(monkeypatch):
    monkeypatch.setattr(sys, "path", ["/job/site-packages", "/job/code"])
    description = pythons.describe_packages()
    monkeypatch.setattr(sys, "path", ["/own"])
    monkeypatch.setattr(pythons, "borrowed_folders", [])

    pythons.borrow_packages(description.replace(pythons.OWN_VERSION, "3.99"))
    assert "/job/site-packages" not in sys.path
    sys.path[:] = ["/own"]
    pythons.borrow_packages(description)
    assert sys.path == ["/own", "/job/site-packages", pythons.ROOT]


@pytest.mark.parametrize(("root", "is_added"), [("/checkout", True), ("/job/site-packages", False)])
def test_another_version_gets_a_checkout_but_no_installed_packages(monkeypatch, root, is_added):
    monkeypatch.setattr(sys, "path", ["/own"])
    monkeypatch.setattr(pythons, "ROOT", root)
    pythons.borrow_packages("3.99")
    assert (root in sys.path) == is_added


def test_all_missing_packages_are_named_with_the_way_to_add_them(monkeypatch):
    monkeypatch.setattr(sys, "path", [])
    for name in ("psutil", "zmq"):
        monkeypatch.delitem(sys.modules, name, raising=False)
    with pytest.raises(ModuleNotFoundError, match=r"`uv run --with \S*psutil,pyzmq`"):
        pythons.check_needed_modules()


def test_the_error_that_stops_real_ray_shows_the_whole_advice():
    value = ray_path.make_worker_variables({})[ray_path.REAL_RAY_VARIABLE]
    with pytest.raises(ValueError, match=r"real Ray .* PYTHONPATH=\$PYTHONPATH:FOLDER"):
        int(value)
