"""The shell is offered the commands, options and values that fit at the cursor."""

import io

import pytest

from runtime.cli import main


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("st", "stack status stop"),
        ("logs --f", "--follow"),
        ("logs j1 --json --std", "--stderr --stdout"),
        ("logs --role -", ""),
        ("ckpt ", "export ls rm verify"),
        ("ckpt export a b --dtype f", "float16 float32"),
        ("completion ", "bash fish zsh"),
        ("completion --s", ""),
        ("bogus --", ""),
        ("launch --max-r", "--max-restarts"),
        ("launch --nproc_p", "--nproc_per_node"),
        ("launch -n 2 \\\n --log_dir 'a b' --detach --dry", "--dry-run"),
        ("launch --nproc-per-node ", "auto cpu gpu"),
        ("launch ", ""),
        ("launch train.py --max", ""),
        ("launch --name 'open", ""),
    ],
)
def test_the_words_that_fit_are_suggested(line, words, monkeypatch, capsys):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(f"rt {line}\n".encode())))
    assert main(["completion", "--suggest"]) == 0
    assert capsys.readouterr().out.split() == words.split()
