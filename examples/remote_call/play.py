"""The player imports the stubs and calls them, with the types that the stubs declare."""

from __future__ import annotations

from examples.remote_call.remote_call import longest, score, scored, weigh

TEXTS = ["alpha", "beta", "gamma", "delta", "omega"]


def main() -> None:
    """Call the judges in each of the four ways. This is the entry of the role "player"."""
    judges: list[str] = weigh("a", 2.0)
    print("judges:", ", ".join(judges))

    # This call returns at once. Reading an item waits until its judge has answered.
    scores = score(TEXTS, wanted="aeo")
    for text, points in zip(TEXTS, scores, strict=True):
        print(f"{text}: {points:g}")

    print("longest:", longest.options(timeout=30, idempotent=True)(TEXTS))
    print("scored by the first judge:", scored.future().result(timeout=30))
