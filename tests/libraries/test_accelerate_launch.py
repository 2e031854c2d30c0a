"""Lines of `accelerate launch` give the ranks what accelerate gives them."""

from pathlib import Path

PROGRAM = Path(__file__).parent / "programs" / "accelerate_lines.py"


def test_each_kind_of_config_gives_the_variables_of_accelerate(shell):
    shell(f"python {PROGRAM}", timeout=280)


def test_what_accelerate_refuses_is_one_line(shell, write):
    write("train.py", "")
    output = shell("peer-runtime launch --config_file absent.yaml train.py", code=2)
    (line,) = output.splitlines()
    assert "absent.yaml` does not exist" in line
