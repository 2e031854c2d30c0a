"""Test what is known of an entry before the start: its file, and whether it uses torch."""

import pytest

from runtime.errors import ConfigError
from runtime.job import Entry, JobSpec, RoleSpec
from runtime.job.entry_text import parse_entry
from runtime.job_toml import parse_job_table
from runtime.plan.entries import check_entries


def job(**entries):
    return JobSpec("j", {n: RoleSpec(n, "simple", parse_entry(e)) for n, e in entries.items()})


@pytest.mark.parametrize(
    ("entry", "files", "preloads"),
    [
        ("t.py", {"t.py": "import os, torch.nn as nn"}, True),
        ("t.py", {"t.py": "\ufeffimport os; import torch\r\n"}, True),
        ("t.py", {"t.py": "def f():\n    from transformers import (\n  x)\nf()"}, True),
        ("t.py", {"t.py": "from u import g", "u.py": "def f():\n    import torch\ng = 1"}, False),
        ("t.py", {"t.py": "def f(\n):\n\n    import u", "u.py": "import torch"}, False),
        ("t.py", {"t.py": "@command(\n    a,\n)\ndef f():\n    import torch"}, True),
        ("t.py", {"t.py": "class A:\n    def f():\n        import torch"}, True),
        ("t:f", {"t.py": "async def f():\n    import torch"}, True),
        ("t.py", {"t.py": "def f():\n    import a\n    load_dotenv()\nimport torch"}, False),
        ("s/t.py", {"s/t.py": "import model", "s/model.py": "import torch"}, True),
        ("p.a:f", {"p/a.py": "from . import b", "p/b.py": "from torch import nn"}, True),
        ("-m p", {"p/__main__.py": "from p.q.b import *", "p/q/b.py": "import torch"}, True),
        ("t.py", {"t.py": "# import torch\nimport runtime", "other.py": "import torch"}, False),
        ("a:f", {"a.py": "import b\nraise SystemExit", "b.py": "import a"}, False),
        ("t.py", {"t.py": "import os\nos.environ['A'] = '1'\nimport torch"}, False),
        ("t.py", {"t.py": "import env, torch", "env.py": "os.environ.setdefault('A', '1')"}, False),
        ("t.py", {"t.py": "def f():\n    import torch\nload_dotenv()\nf()"}, False),
        ("t.py", {"t.py": "import torch\nos.environ['A'] = '1'"}, True),
        ("t.py", {"t.py": "# os.environ['A'] = '1'\nos.environ['A'] == '1'\nimport torch"}, True),
        ("os.path:exists", {}, False),
    ],
)
def test_torch_is_preloaded_where_the_entry_leads_to_it(tmp_path, entry, files, preloads):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert check_entries(job(r=entry), str(tmp_path)).roles["r"].preload == ("torch",) * preloads


def write_files(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def choose_preload(folder):
    return check_entries(job(r="t.py"), str(folder)).roles["r"].preload


COMPILER = ("torch", "torch._dynamo")
MODELS = (*COMPILER, "transformers.modeling_utils", "transformers.modeling_layers")
USES_MODEL = "from transformers import AutoModel"


@pytest.mark.parametrize(
    ("source", "preload"),
    [
        ("import torch\n# torch.optim.SGD(...)\noptimal = Trainer(Model())", ("torch",)),
        ("from transformers import AutoTokenizer", ("torch",)),
        ("import torch\ndef f():\n    torch.optim.SGD(p)", COMPILER),
        ("from torch.nn.parallel import DistributedDataParallel", COMPILER),
        ("from torch.distributed.fsdp import fully_shard", COMPILER),
        ("import torch, model", MODELS),
        ("import transformers\ntransformers.LlamaForCausalLM(config)", MODELS),
        (f"{USES_MODEL}\nclass Trainer: ...", MODELS),
        ("from transformers import (\n    Trainer,\n)", (*MODELS, "transformers.trainer")),
        ("from trl import SFTTrainer", (*MODELS, "transformers.trainer")),
        (f"os.environ['TOKENIZERS_PARALLELISM'] = 'false'\n{USES_MODEL}", MODELS),
        (f"{USES_MODEL}\nos.environ.setdefault(\n    'WANDB_PROJECT', 'p')", MODELS),
        (f"{USES_MODEL}\ntorch.backends.cudnn.benchmark = True\nos.environ['HF_HOME']", MODELS),
        (f"import datasets, matplotlib, numpy, vllm\n{USES_MODEL}", MODELS),
        (f"import torch\ndef unused():\n    {USES_MODEL}", ("torch",)),
    ],
)
def test_slow_modules_are_preloaded_where_the_source_shows_their_use(
    tmp_path, tmp_path_factory, monkeypatch, source, preload
):
    # The scan only looks for these files, and the README's tests run without transformers.
    packages = tmp_path_factory.mktemp("packages")
    modules = ("__init__", "modeling_utils", "modeling_layers", "trainer")
    write_files(packages, {f"transformers/{module}.py": "" for module in modules})
    monkeypatch.syspath_prepend(packages)

    files = {"t.py": source, "model.py": USES_MODEL, "datasets/train.jsonl": ""}
    write_files(tmp_path, files)
    assert choose_preload(tmp_path) == preload


@pytest.mark.parametrize("line", ["import lightning as L", "from pytorch_lightning import Trainer"])
def test_the_libraries_below_lightning_are_preloaded_without_it(tmp_path, monkeypatch, line):
    write_files(tmp_path, {"job/t.py": line, "site-packages/torchvision/__init__.py": ""})
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    preload = choose_preload(tmp_path / "job")
    assert {*COMPILER, "torchvision"} <= set(preload)
    assert not [name for name in preload if "lightning" in name or "torchmetrics" in name]


@pytest.mark.parametrize(
    "line",
    [
        "os.environ['HF_HOME'] = '/data'",
        "def main():\n    os.environ['TORCHINDUCTOR_CACHE_DIR'] = '/data'",
        "os.environ['CUDA_VISIBLE_DEVICES'] = '1'",
        "os.environ['WANDB_MODE'] = 'offline'",
        "os.environ[names[0]] = '1'",
        "os.environ['NCCL_DEBUG' if a else 'HF_HOME'] = '1'",
        "os.environ.update(settings)",
        "del os.environ['HF_HOME']",
        "env = os.environ",
        "import unsloth",
        "import torch_setup",
        "import kernels",
        "import library",
        "import editable",
        "sys.path.insert(0, 'vendor')",
        "sys.modules['torchao'] = None",
        "sys.stderr = Tee()",
        "torch.compile = lambda function: function",
        "mock.patch('torch.cuda.is_available').start()",
    ],
)
def test_only_torch_is_preloaded_if_the_program_prepares_the_other_imports(
    tmp_path, monkeypatch, line
):
    sets = "os.environ['HF_HOME'] = '/data'"
    files = {
        "job/t.py": f"import torch\n{line}\n{USES_MODEL}",
        "job/torch_setup.py": sets,
        "job/kernels.py": "",
        "site-packages/kernels.py": "",
        "site-packages/library/__init__.py": sets,
        "src/editable/__init__.py": "from . import setup",
        "src/editable/setup.py": sets,
    }
    write_files(tmp_path, files)
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    monkeypatch.syspath_prepend(tmp_path / "src")
    assert choose_preload(tmp_path / "job") == ("torch",)


@pytest.mark.parametrize("is_on_python_path", [False, True])
@pytest.mark.parametrize("folder_name", ["site-packages", "target"])
def test_an_installed_library_is_not_read_like_the_project_wherever_it_is(
    tmp_path, monkeypatch, folder_name, is_on_python_path
):
    files = {
        "job/t.py": "import torch\nimport library\ntorch.optim.SGD(parameters)",
        f"{folder_name}/library/__init__.py": "from . import tools",
        f"{folder_name}/library/tools.py": "def run():\n    sys.stdout = Tee()",
        "target/library-1.0.dist-info/RECORD": "library/__init__.py,,\nlibrary/tools.py,,\n",
    }
    write_files(tmp_path, files)
    monkeypatch.syspath_prepend(tmp_path / folder_name)
    if is_on_python_path:
        monkeypatch.setenv("PYTHONPATH", str(tmp_path / folder_name))
    assert choose_preload(tmp_path / "job") == COMPILER


def choose_preload_after(line, folder, monkeypatch):
    sets = "os.environ['TORCH_LOGS'] = 'all'"
    files = {
        "job/t.py": f"import os, sys\n{line}\nimport torch",
        "job/settings.py": sets,
        "job/torch_names.py": "",
        "job/tries.py": "import library\ntry:\n    library.configure()\nfinally: pass",
        "job/model.py": "import torch",
        "job/helpers.py": "import library\ndef f():\n    library.compute()",
        "job/tools/hidden.py": sets,
        "site-packages/library.py": "",
        "site-packages/setting_library.py": sets,
    }
    write_files(folder, files)
    monkeypatch.syspath_prepend(folder / "site-packages")
    return choose_preload(folder / "job")


@pytest.mark.parametrize(
    "line",
    [
        "os.environ[\n    'A'\n] = '1'",
        "os.environ[  # why [\n    'A'\n] = '1'",
        "os.environ['A'] \\\n    = '1'",
        "os.environ['A']: str = '1'",
        "os.environ['A'], b = '1', 2",
        "os.environ.__setitem__('A', '1')",
        "os.environ.update(A='1')",
        "os.environ |= {'A': '1'}",
        "os.environb[b'A'] = b'1'",
        "(os.environ\n    .setdefault('A', '1'))",
        "getattr(os, 'environ')['A'] = '1'",
        "env = os.environ\nenv['A'] = '1'",
        "from os import environ as env",
        "configure(os.environ)",
        "mock.patch.dict(os.environ, A='1').start()",
        "if True: import settings",
        "exec(open('settings.py').read())",
        "importlib.import_module('settings')",
        "sys.path.append('tools')\nimport hidden",
        "import setting_library",
        "import tries",
        "import ctypes\nctypes.CDLL('libnccl.so.2')",
        "from ctypes import cdll\ncdll.LoadLibrary('libgomp.so.1')",
        "import unsloth",
        "import library\nroot = library.setup_root()",
        "from library import setup as go\nif True:\n    go()",
        "import library\ndef main():\n    import torch\nlibrary.setup()",
        "import helpers\nhelpers.f()",
        "from library import *\nsetup()",
        "import trl, settings",
        "from transformers import logging\nimport settings",
        "os.environ['A'],os.environ['NCCL_DEBUG']='1','INFO'",
        "import torch_names, settings",
        '"""Use it so:\nimport torch\n"""\nimport settings',
        'quotes = \'"""\'\nimport settings\nquotes = \'"""\'',
    ],
)
def test_nothing_is_preloaded_after_code_that_may_set_a_variable(tmp_path, monkeypatch, line):
    assert choose_preload_after(line, tmp_path, monkeypatch) == ()


@pytest.mark.parametrize(
    "line",
    [
        "rank = int(os.environ['RANK'])",
        "print(os.environ['RANK'], flush=True)",
        "if 'A' in os.environ and os.environ.get('B') == os.environ['C']: pass",
        "run(env={**os.environ}), run(env=os.environ), dict(os.environ), os.environ | more",
        "from os import environ\nprint('A' in environ)",
        "import matplotlib\nmatplotlib.use('Agg')",
        "import library\nimport model\n@library.main()\ndef main(): ...",
        "os.environ[\n    'NCCL_DEBUG'\n] = 'INFO'",
        '"""Set os.environ first."""',
        "import library, helpers",
        "sys.path.append('..')\nimport library",
        "import logging\nlogging.basicConfig()",
    ],
)
def test_torch_is_preloaded_after_harmless_code(tmp_path, monkeypatch, line):
    assert choose_preload_after(line, tmp_path, monkeypatch) == ("torch",)


def test_nothing_is_preloaded_if_a_library_may_load_a_dotenv_before_torch(tmp_path, monkeypatch):
    (tmp_path / ".env").write_text("TORCH_LOGS=all")
    assert choose_preload_after("import library", tmp_path, monkeypatch) == ()


def test_only_torch_is_preloaded_for_a_program_that_is_too_large_to_read(tmp_path):
    modules = {f"m{number}.py": "" for number in range(300)}
    imports = "".join(f"\nimport {name.removesuffix('.py')}" for name in modules)
    write_files(tmp_path, {"t.py": USES_MODEL + imports, **modules})
    assert choose_preload(tmp_path) == ("torch",)


@pytest.mark.parametrize(
    ("script", "advice"),
    [
        ("t.py\r", "Windows"),
        (" ", "' ': .* space after"),
        ("\u2013-nnodes=2", "dash"),
        ("python t.py", "word of its own"),
        ("env", "--no-python"),
    ],
)
def test_slips_in_a_command_line_are_named(tmp_path, script, advice):
    role = RoleSpec("r", "simple", Entry("script", script))
    with pytest.raises(ConfigError, match=advice):
        check_entries(JobSpec("j", {"r": role}), str(tmp_path))


def test_all_that_is_missing_is_named_at_once(tmp_path):
    with pytest.raises(ConfigError) as raised:
        check_entries(job(a="no.py", b="nowhere.m:f", c="json.nope:f"), str(tmp_path))
    assert [line.partition(f" in {tmp_path} ")[0] for line in str(raised.value).splitlines()] == [
        "role a: script no.py: no such file",
        "role b: module nowhere.m: no module of that name is found",
        "role c: module json.nope: no module of that name is found",
    ]


@pytest.mark.parametrize(
    "line", ["from p import (  # first\n    sets,\n)", "import p.q.up", "import elsewhere"]
)
def test_variables_are_seen_however_their_module_is_imported(tmp_path, monkeypatch, line):
    sets = "import os\nos.environ['A'] = '1'"
    files = {
        "t.py": f"{line}\nimport torch",
        "p/sets.py": sets,
        "p/q/up.py": "from .. import sets",
        "lib/elsewhere.py": sets,
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "lib"))
    job = parse_job_table({"roles": {"r": {"entry": "t.py"}}}, [])
    assert check_entries(job, str(tmp_path)).roles["r"].preload == ()


def test_modules_on_a_roles_own_python_path_are_read(tmp_path):
    (tmp_path / "src").mkdir()
    (tmp_path / "src" / "paths.py").write_text("import os\nos.environ['HF_HOME'] = '/data'")
    (tmp_path / "t.py").write_text("import paths\nimport torch")
    job = parse_job_table({"roles": {"r": {"entry": "t.py", "env": {"PYTHONPATH": "src"}}}}, [])
    assert check_entries(job, str(tmp_path)).roles["r"].preload == ()


@pytest.mark.parametrize(
    ("dotenv", "preload"),
    [
        ("WANDB_API_KEY=1\nexport HF_HOME=/data", ("torch",)),
        ("HF_TOKEN=1\n# HF_HOME=/data", ("torch", "torch._dynamo")),
    ],
)
def test_a_dotenv_that_a_library_may_load_comes_before_the_slow_imports(tmp_path, dotenv, preload):
    (tmp_path / "src").mkdir()
    (tmp_path / "src" / "t.py").write_text("from torch import optim\nimport rootutils")
    (tmp_path / ".env").write_text(dotenv)
    job = parse_job_table({"roles": {"r": {"entry": "src/t.py"}}}, [])
    assert check_entries(job, str(tmp_path)).roles["r"].preload == preload


@pytest.mark.parametrize(
    ("name", "text", "ready", "form"),
    [
        ("./tool", "\x7fELF\0", None, "program"),
        ("./tool", "#!/bin/bash\nexec serve --fast\n", None, "program"),
        ("tool.sh", "#!/bin/sh\nls\n", None, "program"),
        ("./tool", "#!/opt/bin/python\nimport os\n", None, "script"),
        ("./tool", "#!/usr/bin/env -S uv run\nimport os\n", None, "script"),
        ("./tool", "#!/opt/bin/python\nimport os\n", "tcp", "program"),
        ("./tool.py", "#!/opt/bin/python\nimport os\n", "tcp", "script"),
    ],
)
def test_an_executable_that_is_no_script_for_our_python_is_a_program(
    tmp_path, name, text, ready, form
):
    (tmp_path / name).write_text(text)
    (tmp_path / name).chmod(0o755)
    given = JobSpec("j", {"a": RoleSpec("a", "simple", parse_entry(f"{name} 1"), ready=ready)})
    entry = check_entries(given, str(tmp_path)).roles["a"].entry
    assert entry == Entry(form, f"./{name.removeprefix('./')}", ("1",))


@pytest.mark.parametrize(
    ("entry", "advice"), [("serve.sh", 'say "bash serve.sh"'), ("my_train", 'say "my_train.py"')]
)
def test_a_file_that_is_taken_for_a_command_gets_advice(tmp_path, entry, advice):
    (tmp_path / "serve.sh").write_text("ls")
    (tmp_path / "my_train.py").write_text("")
    with pytest.raises(ConfigError, match=advice):
        check_entries(job(a=entry), str(tmp_path))
