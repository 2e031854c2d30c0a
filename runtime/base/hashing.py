"""Hash keys alike in every process, which Python's own `hash` does not."""

from hashlib import blake2b


def stable_hash(key: str | bytes | int) -> int:
    """Return a hash of 64 bits that is the same in every process and in every release."""
    data = key if isinstance(key, bytes) else str(key).encode(errors="surrogatepass")
    return int.from_bytes(blake2b(data, digest_size=8).digest())
