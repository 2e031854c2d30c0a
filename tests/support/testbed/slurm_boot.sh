# Make a test host a machine of a Slurm cluster:
# `sh -e slurm_boot.sh SETTINGS USR GPU_COUNT CGROUP CLOSED_FOLDER...`.
# All mounts are the host's own, so the machine stays as it is.
settings=$1
usr=$2
gpu_count=$3
cgroup=$4
shift 4
own=/run/slurm
mkdir -p $own/state $own/open /var/tmp/slurmd

# Sites do not let users log in to nodes.
kill "$(pidof sshd)"

mount --bind "$settings" /etc/slurm
mount --bind "$settings/passwd" /etc/passwd

# Open the folders above Python and the project to the user. An overlay has its top layer's mode.
for folder in "$@"; do
    mount -t overlay none -o "lowerdir=$own/open:$folder" "$folder"
done

# The GPUs are device files without a driver.
mkdir -p $own/dev/pts $own/dev/shm
for name in null zero full random urandom tty ptmx fd stdin stdout stderr; do
    cp -a "/dev/$name" $own/dev
done
for number in $(seq 0 $((gpu_count - 1))); do
    mknod -m 666 "$own/dev/nvidia$number" c 195 "$number"
done
mount --bind /dev/pts $own/dev/pts
mount --bind /dev/shm $own/dev/shm
mount --rbind $own/dev /dev

# Show Slurm only the control groups below this host's own. They are of version 1, since that can
# be mounted beside version 2, and since a process then stays in the group by which tests find it.
umount --recursive --lazy /sys/fs/cgroup
mount -t tmpfs none /sys/fs/cgroup
for controller in freezer devices; do
    mkdir $own/$controller /sys/fs/cgroup/$controller
    mount -t cgroup -o $controller none $own/$controller
    mkdir -p "$own/$controller/$cgroup"
    echo $$ > "$own/$controller/$cgroup/cgroup.procs"
    mount --bind "$own/$controller/$cgroup" /sys/fs/cgroup/$controller
    umount $own/$controller
done

munged --force --key-file=/etc/slurm/munge.key --socket=/run/munge.socket \
    --pid-file=$own/munged.pid --log-file=$own/munged.log --seed-file=$own/munge.seed

# A newer C library runs older programs too, so the unpacked files can lie over /usr.
if [ -n "$usr" ]; then
    mount -t overlay none -o "lowerdir=$usr:/usr" /usr
    # Slurm refuses to start if it finds plug-ins of another version.
    for plugins in "$usr"/lib/*/slurm-wlm; do
        mount --bind "$plugins" "/usr${plugins#"$usr"}"
    done
fi

if [ "$gpu_count" = 0 ]; then
    exec slurmctld -c
fi
exec unshare --cgroup slurmd
