# The first process of a test host: `sh -e boot.sh STATE HOST SHARED_FOLDER...`.
# It starts in new namespaces, gives the host its own files, starts sshd, and then reaps orphans.
state=$1
name=$2
shift 2
own=$state/$name

# /proc is still the machine's, so this is the pid by which the machine knows us.
read -r pid _ < /proc/self/stat
echo "$pid" > "$own/pid"

# From here on, no mount is seen outside the host.
mount --make-rprivate /

# Put aside what the mounts below would hide: the control groups, and shared folders in /tmp.
mkdir -p "$own/aside/cgroup"
mount --rbind /sys/fs/cgroup "$own/aside/cgroup"
number=0
for folder in "$@"; do
    number=$((number + 1))
    mkdir -p "$own/aside/$number"
    mount --bind "$folder" "$own/aside/$number"
done

mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t tmpfs -o mode=755 run /run
mkdir /run/sshd /run/lock
mount -t tmpfs -o mode=1777 shm /dev/shm

# These two are the host's local disk, which outlives a loss of power.
mkdir -p -m 1777 "$own/tmp" "$own/var-tmp"
mount --bind "$own/tmp" /tmp
mount --bind "$own/var-tmp" /var/tmp

mount --move "$own/aside/cgroup" /sys/fs/cgroup
number=0
for folder in "$@"; do
    number=$((number + 1))
    mkdir -p "$folder"
    mount --move "$own/aside/$number" "$folder"
done

hostname "$name"
echo "$name" > "$own/hostname"
mount --bind "$own/hostname" /etc/hostname
mount --bind "$state/hosts" /etc/hosts
mount --bind "$state/ssh_config" /etc/ssh/ssh_config

# Do not run the machine's start-up file. That of pyenv takes a lock in the home folder, which all
# hosts share, and a host that loses its power would keep the lock.
if [ -e ~root/.bashrc ]; then
    mount --bind /dev/null ~root/.bashrc
fi

/usr/sbin/sshd -f "$state/sshd_config" -E "$own/sshd.log" -o "PidFile=$own/sshd.pid"
while true; do
    sleep 86400 &
    wait $! || true
done
