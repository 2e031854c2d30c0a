#!/bin/bash
# Run one worker for each GPU. Before the time limit, save and go back into the queue.
#
#     sbatch train.sbatch train.py --lr 3e-4
#
#SBATCH --job-name=train
#SBATCH --nodes=2
#SBATCH --gpus-per-node=8
#SBATCH --exclusive --mem=0
#SBATCH --time=4:00:00
#SBATCH --signal=B:USR1@180
#SBATCH --requeue --open-mode=append

# A shell runs its traps only between commands or in `wait`, so the launcher is in the background.
peer-runtime launch --drain-timeout 150 "$@" &
launcher=$!

# Slurm sends SIGUSR1 to this shell alone, 180 s before the limit.
save_and_requeue() {
    kill -USR1 $launcher
    wait $launcher || scontrol requeue "$SLURM_JOB_ID"
    exit $?
}
trap save_and_requeue USR1

# `scancel` sends SIGTERM to all processes. If this shell died, Slurm would cut the save short.
trap 'wait $launcher; exit $?' TERM

wait $launcher
