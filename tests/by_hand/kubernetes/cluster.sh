#!/bin/bash
# Start a Kubernetes of one node from what build.sh has put into STATE, and run a command beside it.
#
#     cluster.sh STATE COMMAND...
#
# The node and the command share namespaces of their own, which end with the command. They have no
# route out, and cannot write to /sys or /proc/sys. The daemons' logs stay in STATE/node/logs.
set -euo pipefail

stage=${CLUSTER_STAGE:-outside}
state=$(realpath "$1")
node=$state/node
node_ip=10.88.0.1

# Outside of the namespaces

# Make a cgroup below ours for each controller, so that our own limits apply to the pods too.
make_cgroups() {
    local controller path parent own
    while IFS=: read -r _ controller path; do
        controller=${controller#name=}
        parent=/sys/fs/cgroup/${controller:-unified}$path
        own=$parent/kubernetes-$$
        mkdir "$own"
        cgroups+=("$own")
        if [ "$controller" = cpuset ]; then
            cat "$parent/cpuset.cpus" >"$own/cpuset.cpus"
            cat "$parent/cpuset.mems" >"$own/cpuset.mems"
        fi
    done </proc/self/cgroup
}

remove_cgroups() {
    for own in "${cgroups[@]}"; do
        # A cgroup is busy until its last process has ended.
        wait_for find "$own" -depth -type d -delete
    done
}

enter_namespaces() {
    if [ ! -d /sys/fs/cgroup/memory ]; then
        echo "this script needs a machine with cgroups v1" >&2
        exit 1
    fi
    rm -rf "$node"
    mkdir -p "$node"/{etc,etc-work,logs,pki,shared,var-lib,var-log}
    cgroups=()
    trap 'kill -KILL $(jobs -p) 2>/dev/null || true; remove_cgroups' EXIT
    make_cgroups
    (
        for own in "${cgroups[@]}"; do
            echo $BASHPID >"$own/cgroup.procs"
        done
        exec env --ignore-environment CLUSTER_STAGE=node HOME="$node" LANG=C.UTF-8 \
            PATH="$state/conda/bin:$state/debian/usr/bin:$state/debian/usr/sbin:/usr/bin:/usr/sbin" \
            unshare --mount --pid --net --ipc --uts --cgroup --kill-child "$0" "$@"
    ) &
    wait $!
}

# Inside of the namespaces

mount_file_systems() {
    mount -t proc proc /proc
    mount -t sysfs -o ro sysfs /sys

    # In a cgroup namespace, these mounts show only our own cgroups.
    mount -t tmpfs none /sys/fs/cgroup
    local controller folder
    while IFS=: read -r _ controller _; do
        folder=/sys/fs/cgroup/${controller#name=}
        case $controller in
        "") mount --mkdir -t cgroup2 none "${folder}unified" ;;
        name=*) mount --mkdir -t cgroup -o "none,$controller" none "$folder" ;;
        *) mount --mkdir -t cgroup -o "$controller" none "$folder" ;;
        esac
    done </proc/self/cgroup

    mount -t tmpfs none /run
    mount -t tmpfs none /dev/shm
    mount --bind /dev/null /dev/kmsg
    mount --bind "$node/var-lib" /var/lib
    mount --bind "$node/var-log" /var/log
    mount -t overlay -o "lowerdir=/etc,upperdir=$node/etc,workdir=$node/etc-work" none /etc
    mount --mkdir --bind "$node/shared" /run/shared
}

make_network() {
    hostname node1
    printf '127.0.0.1 localhost\n%s node1\n' $node_ip >/etc/hosts
    echo "nameserver $node_ip" >/etc/resolv.conf
    ip link set lo up
    ip link add cni0 address 02:00:00:00:88:01 up type bridge
    ip address add $node_ip/24 dev cni0
    mkdir -p /etc/cni/net.d
    cp "$configuration/pods.conflist" /etc/cni/net.d/
}

# The kubelet insists on these values. It is shown plain files, and the kernel keeps its own.
protect_kernel_settings() {
    mount --bind -o ro /proc/sys /proc/sys
    local setting file
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        file=$(mktemp -p /run)
        echo "${setting#*=}" >"$file"
        mount --bind -o ro "$file" "/proc/sys/${setting%=*}"
    done
}

start_daemon() {
    "$@" >"$node/logs/$1.log" 2>&1 &
}

start_control_plane() {
    local token pki=$node/pki
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >"$pki/tokens"
    openssl genrsa -out "$pki/accounts.key" 2048
    kubectl config set-cluster node --server https://127.0.0.1:6443 --insecure-skip-tls-verify
    kubectl config set-credentials admin --token "$token"
    kubectl config set-context node --cluster node --user admin
    kubectl config use-context node

    start_daemon etcd --data-dir /var/lib/etcd --unsafe-no-fsync
    start_daemon kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir "$pki" \
        --advertise-address $node_ip --service-cluster-ip-range 10.96.0.0/24 \
        --token-auth-file "$pki/tokens" --authorization-mode RBAC \
        --service-account-issuer https://node1 --service-account-key-file "$pki/accounts.key" \
        --service-account-signing-key-file "$pki/accounts.key" \
        --kubelet-preferred-address-types InternalIP --feature-gates SizeBasedListCostEstimate=false
    wait_for kubectl get --raw /readyz

    local options=(--kubeconfig "$HOME/.kube/config" --leader-elect=false --secure-port 0)
    start_daemon kube-scheduler "${options[@]}"
    start_daemon kube-controller-manager "${options[@]}" --root-ca-file "$pki/apiserver.crt" \
        --service-account-private-key-file "$pki/accounts.key" --flex-volume-plugin-dir /run/flex
    ln -s "$HOME/.kube/config" /run/kubeconfig
    start_daemon coredns -conf "$configuration/Corefile"
}

start_container_engine() {
    ln -s "$state/debian/usr/lib/cni" /run/cni-plugins
    start_daemon containerd --config "$configuration/containerd.toml"
    wait_for ctr version
    ctr --namespace k8s.io images import "$state/pause.tar"
    ctr --namespace k8s.io images import "$state/train.tar"
}

start_node() {
    configuration=$(realpath "$(dirname "$0")/configuration")
    mount_file_systems
    make_network
    protect_kernel_settings
    # The kubelet's mounts must reach the containers. `unshare` has cut them off from the machine.
    mount --make-rshared /

    start_container_engine &
    local importing=$!
    start_control_plane
    wait $importing
    start_daemon kubelet --kubeconfig "$HOME/.kube/config" --config "$configuration/kubelet.yaml" \
        --node-ip $node_ip --hostname-override node1
    wait_for kubectl wait --for condition=Ready node/node1 --timeout 1s
    wait_for kubectl get serviceaccount default
    kubectl apply -f "$configuration/volume.yaml"
}

wait_for() {
    for _ in $(seq 600); do
        "$@" >/dev/null 2>&1 && return
        sleep 1
    done
    echo "gave up waiting for: $*" >&2
    exit 1
}

if [ "$stage" = outside ]; then
    enter_namespaces "$@"
else
    start_node
    # This shell stays the first process, since it reaps the orphans.
    "${@:2}" &
    wait $!
fi
