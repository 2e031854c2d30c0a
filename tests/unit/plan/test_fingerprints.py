"""The hashes of code that is sent by value."""

from runtime.plan.code import fingerprints


def test_code_with_constant_slices_is_told_apart() -> None:
    def hash_function(index: str) -> bytes:
        source = f"def shift(rows): return lambda: rows[{index}]"
        return fingerprints._hash_code.__wrapped__(compile(source, "script.py", "exec"))

    indexes = ["1:", "2:", ":1", "1:, 0", "2:, 0"]
    hashes = list(map(hash_function, indexes))
    assert len(set(hashes)) == len(indexes)
    assert list(map(hash_function, indexes)) == hashes
