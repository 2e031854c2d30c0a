#!/bin/bash
# Do what train.sbatch does, in a container on each node.
#
#     sbatch container.sbatch train.sif train.py --lr 3e-4      # with Apptainer
#     sbatch container.sbatch ./train.sqsh train.py --lr 3e-4   # with pyxis, as for any other name
#
#SBATCH --job-name=train
#SBATCH --nodes=2 --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --exclusive --mem=0
#SBATCH --time=4:00:00
#SBATCH --signal=B:USR1@180
#SBATCH --requeue --open-mode=append

image=$1
shift

# All containers see this folder, which holds the script and its checkpoints.
if [[ $image == *.sif ]]; then
    container=(apptainer exec --nv --bind "$PWD" --pwd "$PWD" "$image")
else
    container=(--container-image="$image" --container-mounts="$PWD:$PWD" --container-workdir="$PWD")
fi

# Each node's launcher starts that node's workers, so they run in its container.
# A shell runs its traps only between commands or in `wait`, so srun is in the background.
srun --kill-on-bad-exit=1 "${container[@]}" peer-runtime launch --drain-timeout 150 "$@" &
step=$!

# Slurm sends SIGUSR1 to this shell alone, 180 s before the limit. srun passes it on to all nodes.
save_and_requeue() {
    kill -USR1 $step
    wait $step || scontrol requeue "$SLURM_JOB_ID"
    exit $?
}
trap save_and_requeue USR1

# `scancel` sends SIGTERM to all processes. If this shell died, Slurm would cut the save short.
trap 'wait $step; exit $?' TERM

wait $step
