"""A stub without `@remote` that is called directly raises, and never gives None."""

import importlib
import inspect
import sys
from unittest.mock import Mock

import pytest

from runtime.calls import context, empty_stubs, method
from runtime.errors import MisuseError

STUBS = '''
def generate(prompts, size=1) -> list: ...

async def wake_up():
    """Wake the engine."""

def count(prompts):
    return len(prompts)
'''


@pytest.fixture
def import_stubs(tmp_path, monkeypatch):
    def import_stubs(name):
        (tmp_path / f"{name}.py").write_text(STUBS)
        monkeypatch.syspath_prepend(tmp_path)
        return importlib.import_module(name)

    yield import_stubs
    empty_stubs.watch_imports(False)
    for name in ("remote_call", "offers"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize("job_comes_first", [True, False])
async def test_a_caller_that_has_only_imported_remote_call_is_refused(
    import_stubs, job_comes_first
):
    empty_stubs.watch_imports(job_comes_first)
    stubs = import_stubs("remote_call")
    generate = stubs.generate
    if not job_comes_first:
        empty_stubs.watch_imports(True)
    with pytest.raises(MisuseError, match=r"remote_call\.generate is a stub .*@runtime\.remote"):
        generate(["a"])
    with pytest.raises(MisuseError, match=r"call\(wake_up, "):
        await stubs.wake_up()
    assert stubs.count(["a"]) == 1
    assert str(inspect.signature(generate)) == "(prompts, size=1) -> list"
    assert method.get_rpc_name(generate) == "generate"


def test_stubs_are_guarded_from_a_first_use_that_the_scan_has_missed(import_stubs, monkeypatch):
    monkeypatch.setattr(context, "_process_context", context._ProcessContext())
    monkeypatch.setattr(method._auto_exports, "listener", None)
    context.set_identity(Mock(uses_runtime=False, job=Mock(roles=["a", "b"]), info=Mock(role="a")))
    stubs = import_stubs("remote_call")
    assert stubs.generate(["a"]) is None

    context.install(Mock())
    with pytest.raises(MisuseError, match="is a stub"):
        stubs.generate(["a"])


def test_a_provider_guards_its_stub_in_any_module(import_stubs):
    stubs = import_stubs("offers")

    @method.rpc(stubs.generate)
    def provider(prompts):
        return prompts

    assert provider(["a"]) == ["a"]
    with pytest.raises(MisuseError, match=r"offers\.generate is a stub"):
        stubs.generate(["a"])
