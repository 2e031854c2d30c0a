#!/bin/bash
# The first process of a guest. The kernel's command line sets `name`, `address` and `nfs_options`.
set -eu
export PATH=/usr/bin:/usr/sbin

mount --mkdir -t tmpfs none /dev/shm
ln -sfn /proc/self/fd /dev/fd
hostname "$name"
ip link set lo up
ip address add "$address/24" dev eth0
ip link set eth0 up

# NFS 3 needs these two for its locks.
mkdir -p /run/rpcbind /run/sshd
rpcbind
rpc.statd --no-notify

if [ "$name" = login ]; then
    modprobe nfsd
    mount -t nfsd none /proc/fs/nfsd
    exportfs -r
    rpc.mountd
    rpc.nfsd 8
    # No client has anything to reclaim.
    echo Y >/proc/fs/nfsd/v4_end_grace
fi
until mount -t nfs -o "$nfs_options" login:/export/home /home; do
    sleep 0.5
done
/usr/sbin/sshd
echo "the guest is up"

# This shell stays, since it reaps the orphans.
sleep infinity
