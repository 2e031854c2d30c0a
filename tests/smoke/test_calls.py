"""What the processes of a job do with each other: calls, streams, queues and coordination."""

from tests.support.programs import simple_role


def test_roles_call_stream_and_broadcast(write, run_job):
    write(
        "roles.py",
        """
        import numpy
        from runtime import RemoteError, RoleGroup, rpc

        class Rollout:
            @rpc
            def load_weights(self, weights, version):
                self.total = int(weights["w"].sum())

            @rpc
            def divide(self, by):
                return self.total // by

            @rpc
            def count(self, end):
                yield from range(end)

        def main(config):
            rollout = RoleGroup("rollout")
            rollout.broadcast({"w": numpy.ones(config["size"])}, version=1).result()
            print("all", rollout.call("divide", 1000).result())
            print("stream", list(rollout[0].stream("count", 3)))
            try:
                rollout[1].call("divide", 0).result()
            except ZeroDivisionError as error:
                print("remote", isinstance(error, RemoteError))
        """,
    )
    write(
        "job.toml",
        """
        [config]
        size = 500_000

        [roles.main]
        entry = "roles:main"

        [roles.rollout]
        entry = "roles:Rollout"
        total = 2
        driver = false
        """,
    )
    assert run_job("--job", "job.toml").splitlines() == [
        "[main 0] all [500, 500]",
        "[main 0] stream [0, 1, 2]",
        "[main 0] remote True",
    ]


def test_a_queue_delivers_all_items_in_order(write, run_job):
    write(
        "work.py",
        """
        import runtime

        def main():
            is_consumer = runtime.current_worker().actor_info.rank == 0
            if is_consumer:
                queue = runtime.DataQueue("samples", is_master=True, size=4)
                print("got", list(queue))
            else:
                queue = runtime.DataQueue("samples")
                for number in range(20):
                    queue.put(number)
                queue.close()
            runtime.barrier("done")
        """,
    )
    write("job.toml", simple_role("work:main", total=2))
    assert f"got {list(range(20))}" in run_job("--job", "job.toml")


def test_workers_count_together_under_a_lock(write, run_job):
    write(
        "work.py",
        """
        import runtime

        def main():
            for _ in range(10):
                with runtime.lock("counter"):
                    runtime.kv.put("count", runtime.kv.get("count", 0) + 1)
            runtime.barrier("counted")
            print("count", runtime.kv.get("count"))
        """,
    )
    write("job.toml", simple_role("work:main", total=3))
    assert run_job("--job", "job.toml").count("count 30") == 3


def test_a_program_starts_a_job_and_adds_a_role(run_program):
    output = run_program("""
        import runtime

        class Model:
            @runtime.rpc
            def score(self, text):
                return len(text)

        with runtime.start(runtime.JobBuilder().role("policy").run(Model).build()) as run:
            print("policy", run.group("policy").call("score", "one").result())
            judges = runtime.add_roles(runtime.JobBuilder().role("judge").run(Model).total(2))
            print("judges", judges.call("score", "four").result())
            runtime.remove_role("judge")
    """)
    assert output.splitlines() == ["policy [3]", "judges [4, 4]"]


def test_a_worker_group_shards_a_call_and_replaces_a_dead_worker(run_program):
    output = run_program("""
        import os
        import signal

        import runtime

        class Policy:
            def double(self, number):
                return 2 * number

        cluster = runtime.VirtualCluster([2])
        grid = runtime.NamedSharding([0, 1], ["dp"])
        group = runtime.WorkerGroup(cluster, Policy, sharding_annotations=grid)
        sharded = group.run_all_workers_sharded_data("double", [1, 2], in_sharded_axes=["dp"])
        print("sharded", sharded.result())

        os.kill(group.get_worker_status()[1].pid, signal.SIGKILL)
        try:
            group.run_all_workers_single_data("double", 3)
        except runtime.WorkerFailureError:
            print("restarted", group.restart_failed_workers())
        print("again", group.run_all_workers_single_data("double", 3))
        cluster.shutdown()
    """)
    assert output.splitlines() == ["sharded [2, 4]", "restarted [1]", "again [6, 6]"]


def test_processes_without_a_job_meet_at_a_coordinator(run_program):
    output = run_program("""
        import asyncio

        import runtime

        async def work(rank, url):
            me = runtime.TrainingOrchestrator(f"worker-{rank}", url, world_size=2, rank=rank)
            await me.register_worker()
            await me.notify_checkpoint(100, "checkpoints")
            await me.wait_barrier("saved")
            print("step", (await me.latest_checkpoint()).step)
            await me.deregister()

        async def main():
            async with runtime.CoordinatorService(address="127.0.0.1:0") as coordinator:
                await asyncio.gather(work(0, coordinator.address), work(1, coordinator.address))

        asyncio.run(main())
    """)
    assert output.splitlines() == ["step 100", "step 100"]
