"""Scripts and modules are prepared to run as `__main__`."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from runtime.job import Entry
from runtime.worker import scripts
from tests.support.worker_process import write

pytestmark = pytest.mark.usefixtures("restored_process")


@pytest.mark.parametrize(
    ("source", "names"),
    [
        (b"@rpc\ndef f(): ...", {"f"}),
        (b"@rpc()\nasync def f(): ...", {"f"}),
        (b"import runtime\n@runtime.rpc('name')\ndef f(): ...\n@other\ndef g(): ...", {"f"}),
        (b"class A:\n    @rpc\n    def f(self): ...", set()),
        (b"def f(): ...\nx = 'rpc'", set()),
        (b"this is no python @rpc", set()),
    ],
)
def test_the_functions_that_a_script_will_declare_are_known_before_it_runs(
    source: bytes, names: set[str]
) -> None:
    assert scripts.find_rpc_names(source) == names


def test_a_module_that_raises_while_its_package_is_imported_shows_that(tmp_path: Path) -> None:
    write(tmp_path, "ep_pack/__init__.py", "import ep_not_installed")
    write(tmp_path, "ep_pack/main.py", "")
    with pytest.raises(ModuleNotFoundError, match="ep_not_installed"):
        scripts.prepare_module(Entry("module", "ep_pack.main"))


def test_spawned_children_mean_the_script_by_their_main() -> None:
    assert scripts.install_empty_main() is sys.modules["__mp_main__"]
