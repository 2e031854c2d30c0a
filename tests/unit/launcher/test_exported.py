"""Exported variables reach other hosts, unless they describe this one or look like secrets."""

import pytest

from runtime.job import Entry, JobSpec, RoleSpec
from runtime.launcher.assigning import describe_withheld_secrets
from runtime.launcher.command_line.options import parse_options
from runtime.launcher.exported import VariableKind, classify_variable, hide_secrets
from runtime.launcher.prepare import prepare_plan
from runtime.plan.dry_run import format_as_json, format_as_text
from runtime.plan.plan import Facts

NAMES_BY_KIND = {
    VariableKind.OVERRIDE: """
        PATH LD_LIBRARY_PATH PYTHONPATH CUDA_HOME NCCL_SOCKET_IFNAME SLURM_CPUS_PER_TASK
        CONDA_PREFIX HF_TOKEN WANDB_API_KEY RUNTIME_JOB_KEY
    """,
    VariableKind.DEFAULT: """
        ACCELERATE_MIXED_PRECISION FI_PROVIDER VLLM_BATCH_INVARIANT LD_PRELOAD CPATH my_setting
        AWS_ENDPOINT_URL HEAD_NODE_IP RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES
        MAX_TOKENS TIKTOKEN_CACHE_DIR GIT_AUTHOR_NAME CACHE_BYPASS DATA_PATH
    """,
    VariableKind.LOCAL: """
        HOME HOSTNAME TMPDIR XDG_RUNTIME_DIR SSH_AUTH_SOCK DISPLAY LC_ALL PWD SLURM_PROCID
        CUDA_VISIBLE_DEVICES ROCR_VISIBLE_DEVICES VLLM_HOST_IP https_proxy NO_PROXY CONDA_SHLVL
        LOADEDMODULES _LMFILES_ BASH_FUNC_module%%
        JOB_COMPLETION_INDEX SM_CURRENT_HOST MV2_COMM_WORLD_RANK NEURON_RT_VISIBLE_CORES
    """,
    VariableKind.SECRET: """
        AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY AWS_SESSION_TOKEN AWS_PROFILE OPENAI_API_KEY
        VLLM_API_KEY PGPASSWORD MYSQL_PWD db_pass GITHUB_PAT SENTRY_DSN SLACK_WEBHOOK_URL TOKEN2
        GOOGLE_APPLICATION_CREDENTIALS AZURE_STORAGE_CONNECTION_STRING
    """,
}


@pytest.mark.parametrize("kind", NAMES_BY_KIND)
def test_a_name_decides_what_becomes_of_a_variable(kind):
    kinds = {name: classify_variable(name, "value") for name in NAMES_BY_KIND[kind].split()}
    assert kinds == dict.fromkeys(kinds, kind)


@pytest.mark.parametrize(
    "value",
    [
        "postgres://me:hunter2@db/main",
        "redis://:a/b@db",
        "https://a.example/simple https://abcdef@b.example/simple",
        "me:hunter2@tcp(db)/main",
        "https://a.example/data?sv=1&sig=abc",
        '{"password": "hunter2"}',
        "-----BEGIN RSA PRIVATE KEY-----\nabc",
        "sk-" + "a" * 40,
    ],
)
def test_a_value_can_give_a_secret_away(value):
    assert classify_variable("SERVICE", value) is VariableKind.SECRET


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("SERVICE", "http://db:8000/v1"),
        ("SERVICE", "https://a.example/@me"),
        ("PLUGINS", "/opt/token:/opt/secret:/opt"),
        ("SKIP_AUTH", "1"),
        ("TEXT", "\udcff" * 100_000),
    ],
    ids=lambda text: ascii(text[:20]),
)
def test_a_harmless_value_travels(name, value):
    assert classify_variable(name, value) is VariableKind.DEFAULT


def test_one_line_names_the_secrets_that_the_job_does_not_pass_on():
    role = RoleSpec(name="r", kind="simple", entry=Entry("script", "t.py"), env={"ROLE_KEY": "own"})
    job = JobSpec("job", {"r": role}, global_env={"PASSED_KEY": "hunter2"})
    env = dict.fromkeys(["PASSED_KEY", "ROLE_KEY", "HOME", "FI_PROVIDER"], "hunter2")
    assert describe_withheld_secrets(job, env) == ""
    assert describe_withheld_secrets(job, env | {"B_KEY": "hunter2", "A_KEY": "hunter2"}) == (
        "not passed to other hosts, as they may be secrets: A_KEY, B_KEY (-x A_KEY passes one)"
    )


@pytest.mark.parametrize("format_plan", [format_as_text, format_as_json])
@pytest.mark.parametrize("line", ["-x HF_TOKEN --env-file env t.py", "--job job.toml"])
def test_a_dry_run_shows_settings_and_no_secrets(line, format_plan):
    files = {
        "env": "DB=postgres://me:hunter2@db\nLR=3e-4\n",
        "job.toml": """
            [global_env]
            HF_TOKEN = "hunter2"
            [roles.r]
            entry = "t.py"
            env = { DB = "postgres://me:hunter2@db", LR = "3e-4" }
        """,
    }
    env = {"HF_TOKEN": "hunter2"}
    plan = prepare_plan(parse_options(line.split(), env), Facts("job", files=files, env=env))
    text = format_plan(hide_secrets(plan))
    assert "hunter2" not in text
    assert "HF_TOKEN" in text
    assert "3e-4" in text
