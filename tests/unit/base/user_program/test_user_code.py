"""Which files count as the user's own."""

import json

import pytest

from runtime.base.user_program import user_code
from runtime.base.user_program.user_code import is_library_file, is_user_file

SITE = "/opt/env/lib/python3.12/site-packages"


@pytest.mark.parametrize(
    "path",
    [
        "/home/me/train.py",
        "train.py",
        "/home/me/src/editable/pkg/model.py",
        "/home/me/runtime/model.py",
        "/home/me/lib/python_tools/data.py",
        "/tmp/ipykernel_4711/123456.py",
        "<ipython-input-3-5f2a>",
        "<stdin>",
    ],
)
def test_scripts_cells_and_editable_installs_are_the_users(path: str) -> None:
    assert is_user_file(path)
    assert not is_library_file(path)


@pytest.mark.parametrize(
    "path",
    [
        json.__file__,
        user_code.__file__,
        "/of/another/host/lib/python3.13/threading.py",
        f"{SITE}/torch/nn/modules/module.py",
        "/usr/lib/python3/dist-packages/six.py",
        "/tmp/torchinductor_me/ab/cabc.py",
        "<frozen importlib._bootstrap>",
        "<string>",
        "",
    ],
)
def test_python_libraries_and_generated_code_are_not(path: str) -> None:
    assert not is_user_file(path, "train.py")


@pytest.mark.parametrize("entry", ["mine.train:run", "mine", f"{SITE}/mine/train.py"])
def test_an_installed_package_is_the_users_if_the_entry_lies_in_it(entry: str) -> None:
    assert is_user_file(f"{SITE}/mine/data/loading.py", entry)
    assert is_user_file(f"{SITE}/mine.py", entry)
    assert not is_user_file(f"{SITE}/mine_too/data.py", entry)
    assert not is_user_file(user_code.__file__, "runtime.cluster.hosting:GroupWorker")
