"""Locks in a real job."""


def test_a_lock_is_free_after_a_death_a_timeout_and_a_cancellation(write, shell):
    write(
        "t.py",
        """
        import asyncio, os, pytest, runtime
        if os.environ["RANK"] == "1":
            with runtime.lock("l"):
                runtime.barrier("held"), runtime.barrier("tried"), os._exit(0)
        runtime.barrier("held")
        with (
            pytest.raises(runtime.Timeout, match="held by default-1"),
            runtime.lock("l", timeout=0.1),
        ):
            pass
        async def take(seconds):
            async with asyncio.timeout(seconds), runtime.lock_async("l") as number:
                return number
        pytest.raises(TimeoutError, asyncio.run, take(0.1))
        runtime.barrier("tried")
        assert [asyncio.run(take(60)) for _ in range(2)] == [2, 3]
    """,
    )
    shell("peer-runtime launch -n 2 t.py")
