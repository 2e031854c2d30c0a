"""Provide what every layer may use: tasks, threads, futures, checks of arguments, and logs.

Nothing here knows about jobs. Begin with `aio.py`, whose `Service` owns every background task.

    tasks and threads   aio, threads, serial, loop_thread, executors, futures
    waits               waits registers them for the watcher, as the data in wait_records;
                        thread_errors keeps the exceptions that may explain them
    messages            messages, version; extended_tuple lets a public tuple gain fields
    the user's input    checks, textfile, toml
    the user's program  program, user_code, ranks, imports, alarms, exit_checks, exit_delay,
                        start_variables
    text for the user   logs, phrases, columns, strict_json
    libraries' insides  private_names checks them; running_loop and thread_frames read Python's
    the machine         gpu, limits, syscalls; pythons lets other interpreters join a job
    sharded tensors     geometry computes their boxes, local_shards finds their memory,
                        memory_layouts the memory that they share, and fsdp_groups those of FSDP2
    for two features    hashing (datasets and pipelines), position_keys (datasets and checkpoints),
                        tensor_names (checkpoints and weights), weight_versions (weights and queues)
    public names        exports imports them on first use, and pickles stores objects under them
"""
