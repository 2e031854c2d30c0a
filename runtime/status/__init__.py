"""Describes a job from outside: where it runs, what it does, what it printed, and how it ended.

Begin with `records.py`, which has the data types. Then read `admin.py`, the *admin endpoint*
through which commands and programs reach a job on one of its hosts.

    finding a job         jobs (its stored *record*)
    asking it             messages, admin; door is the endpoint's fixed name for other versions
    its status            overview; progress carries each worker's step and metrics, and
                          rollout_metrics names those of a loop over rollouts
    its workers' insides  pulse and watcher_protocol connect each worker's watcher to its agent.
                          checked_record is how progress and pulse write to their files
    its logs              logfiles reads them, logprint prints them, and bar_area draws their bars
    its history           event_log, metric_history (it records curves), and their history_files;
                          non_finite and explaining say what the events mean, why_screen shows that
    where its time went   time_ledger keeps a host's accounts, which time_records declares;
                          time_shares adds them up by role, and timeline makes a trace of them
    its end               outcome builds and stores it, and report formats the failure box
    text for terminals    screens; worker_table makes the cells of a status, and highlights its
                          lines on weights, calls and checkpoints. The dashboard shows both, too

The client of the admin endpoint is `launcher/admin/job_client.py`.
"""
