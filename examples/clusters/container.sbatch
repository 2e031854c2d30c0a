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
srun --kill-on-bad-exit=1 "${container[@]}" peer-runtime launch --shutdown-timeout 150 "$@" &
step=$!

# Slurm sends SIGUSR1 to this shell alone, 180 s before the limit. srun passes it on to all nodes.
must_requeue=false
trap 'must_requeue=true; kill -USR1 $step' USR1

# `scancel` sends SIGTERM to this shell too. If this shell died, srun and its output would be lost.
is_ended_by_slurm=false
trap 'is_ended_by_slurm=true' TERM

# Each signal interrupts `wait`, so wait until the step is gone.
while kill -0 $step 2> /dev/null; do
    wait $step
done
wait $step
code=$?

# One task of an array has the id of the whole array, so name that task by its index.
job=$SLURM_JOB_ID
if [[ $job == "${SLURM_ARRAY_JOB_ID-}" ]]; then
    job+=_$SLURM_ARRAY_TASK_ID
fi

# The exit code 69 means that a node was lost. Try again, but at most three times in a row.
# This file has one line for each loss.
losses=slurm-$job.losses
loss_count=0
if ((code == 69)) && echo >> "$losses"; then
    loss_count=$(wc -l < "$losses")
fi
if ((loss_count >= 1 && loss_count <= 3)); then
    must_requeue=true
else
    rm -f "$losses"
fi

# Since 24.05, Slurm itself requeues a job that ends within the grace time of a preemption. Versions
# 20 to 23 do not, so this script does it for them.
if scontrol show job "$job" | grep -q ' PreemptTime=[0-9]'; then
    case $(scontrol --version) in
        *" 2"[0-3].*) must_requeue=true ;;
        *) must_requeue=false ;;
    esac
fi

if ((code != 0)) && $must_requeue && ! $is_ended_by_slurm; then
    scontrol requeue "$job"
fi
exit $code
