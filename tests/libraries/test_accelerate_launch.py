"""Lines of `accelerate launch` give the ranks what accelerate gives them."""

from pathlib import Path

PROGRAM = Path(__file__).parent / "programs" / "accelerate_lines.py"


def test_each_kind_of_config_gives_the_variables_of_accelerate(shell):
    shell(f"python {PROGRAM}", timeout=280)
